//! `ScoreRequest` to [`ScoreQuery`].

use bytes::Bytes;
use proto_model::{BlockKey, CacheSalt, Lora, MediaItem, Medium, PromptExtras, TokenId};

use crate::v1::block_keys::Form;
use crate::v1::score_request::Input as WireInput;
use crate::v1::{self, ScoreRequest};
use crate::{
    Candidate, Document, Estimation, Input, InvalidQuery, KeyForm, KeyList, MediumWeights,
    ScoreQuery, json_in_utf8, limits,
};

/// Bytes of one id in `token_ids_le`.
const ID_BYTES: usize = size_of::<TokenId>();

impl TryFrom<ScoreRequest> for ScoreQuery {
    type Error = InvalidQuery;

    fn try_from(request: ScoreRequest) -> Result<Self, Self::Error> {
        if request.request_id.len() > limits::REQUEST_ID_BYTES {
            return Err(InvalidQuery::RequestIdTooLong(request.request_id.len()));
        }
        let input = input(request.input)?;

        let estimation = request.estimation.map(|wire| estimation(&wire, &input));
        let estimation = estimation.transpose()?;
        if estimation.is_some() && request.include_token_ids {
            return Err(InvalidQuery::TokensWithEstimation);
        }
        let text_keys = request.text_keys.map(text_keys).transpose()?;

        Ok(Self {
            request_id: request.request_id,
            model: model(request.model, &input)?,
            document: Document::default(),
            extras: PromptExtras {
                lora: lora(request.lora)?.map(Lora::named),
                salt: salt(request.cache_salt, &input)?,
                items: items(request.items, &input)?,
            },
            candidates: candidates(&request.candidates)?,
            best_holders: best_holders(request.best_holders)?,
            further_holders: Vec::new(),
            seed: request.seed,
            weights: weights(request.weights)?,
            limit: limit(request.limit)?,
            include_unmatched: request.include_unmatched,
            include_token_ids: request.include_token_ids,
            include_route_keys: request.include_route_keys,
            estimation,
            estimates: request.estimates && text_keys.is_none(),
            text_keys,
            held_prefix_only: request.held_prefix_only,
            include_servable: request.include_servable,
            include_trace: request.include_trace,
            input,
        })
    }
}

fn model(model: String, input: &Input) -> Result<String, InvalidQuery> {
    if model.is_empty() && !input.is_body() {
        return Err(InvalidQuery::ModelMissing);
    }
    name("model", model)
}

fn lora(lora: Option<String>) -> Result<Option<String>, InvalidQuery> {
    match lora {
        None => Ok(None),
        Some(lora) if lora.is_empty() => Err(InvalidQuery::LoraEmpty),
        Some(lora) => name("lora", lora).map(Some),
    }
}

fn name(field: &'static str, name: String) -> Result<String, InvalidQuery> {
    if name.len() > limits::NAME_BYTES {
        return Err(InvalidQuery::NameTooLong {
            field,
            length: name.len(),
        });
    }
    Ok(name)
}

fn input(input: Option<WireInput>) -> Result<Input, InvalidQuery> {
    Ok(match input.ok_or(InvalidQuery::InputMissing)? {
        WireInput::Text(text) => Input::Text(text),
        WireInput::Chat(json) => Input::Chat(body("chat", json)?),
        WireInput::Completion(json) => Input::Completion(body("completion", json)?),
        WireInput::Responses(json) => Input::Responses(body("responses", json)?),
        WireInput::Messages(json) => Input::Messages(body("messages", json)?),
        WireInput::Tokens(tokens) => {
            check_size("tokens", tokens.ids.len(), "tokens", limits::TOKENS)?;
            Input::Tokens(tokens.ids)
        }
        WireInput::TokenIdsLe(bytes) => Input::Tokens(little_endian_ids(&bytes)?),
        WireInput::Keys(keys) => {
            check_size("keys", keys.values.len(), "keys", limits::KEYS)?;
            Input::Keys(key_list(keys)?)
        }
    })
}

/// Texts and bodies have no limit here, because a scorer bounds them by its own setting.
fn body(form: &'static str, json: Bytes) -> Result<Bytes, InvalidQuery> {
    if json.is_empty() {
        return Err(InvalidQuery::BodyEmpty(form));
    }
    Ok(json_in_utf8(json))
}

fn check_size(
    form: &'static str,
    size: usize,
    unit: &'static str,
    limit: usize,
) -> Result<(), InvalidQuery> {
    if size > limit {
        return Err(InvalidQuery::InputTooLarge {
            form,
            size,
            unit,
            limit,
        });
    }
    Ok(())
}

fn little_endian_ids(bytes: &[u8]) -> Result<Vec<TokenId>, InvalidQuery> {
    let count = bytes.len().div_ceil(ID_BYTES);
    check_size("token_ids_le", count, "tokens", limits::TOKENS)?;

    let (ids, rest) = bytes.as_chunks::<ID_BYTES>();
    if !rest.is_empty() {
        return Err(InvalidQuery::TokenBytes(bytes.len()));
    }
    Ok(ids.iter().map(|id| TokenId::from_le_bytes(*id)).collect())
}

fn key_list(keys: v1::BlockKeys) -> Result<KeyList, InvalidQuery> {
    let form = match keys.form() {
        Form::Key => KeyForm::Key,
        Form::Rolling => KeyForm::Rolling,
        Form::Local => KeyForm::Local,
        Form::Unspecified => return Err(InvalidQuery::KeyForm(keys.form)),
    };

    if keys.block_size == 0 && form == KeyForm::Key {
        return Err(InvalidQuery::BlockSizeMissing);
    }
    if keys.block_size > limits::BLOCK_SIZE {
        return Err(InvalidQuery::BlockSizeTooLarge(keys.block_size));
    }

    let tokens_in_blocks = keys.values.len() as u64 * u64::from(keys.block_size);
    if keys.prompt_tokens != 0 && u64::from(keys.prompt_tokens) < tokens_in_blocks {
        return Err(InvalidQuery::PromptTooShort {
            prompt_tokens: keys.prompt_tokens,
            blocks: keys.values.len(),
            block_size: keys.block_size,
        });
    }

    Ok(KeyList {
        values: keys.values,
        form,
        block_size: (keys.block_size != 0).then_some(keys.block_size),
        prompt_tokens: (keys.prompt_tokens != 0).then_some(keys.prompt_tokens),
    })
}

fn salt(salt: Option<String>, input: &Input) -> Result<Option<CacheSalt>, InvalidQuery> {
    let Some(salt) = salt else { return Ok(None) };
    if matches!(input, Input::Keys(_)) {
        return Err(InvalidQuery::NotWithKeys("cache_salt"));
    }
    if salt.is_empty() || salt.len() > limits::SALT_BYTES {
        return Err(InvalidQuery::Salt(salt.len()));
    }
    Ok(Some(CacheSalt::new(salt)))
}

fn items(items: Vec<v1::MediaItem>, input: &Input) -> Result<Vec<MediaItem>, InvalidQuery> {
    if items.is_empty() {
        return Ok(Vec::new());
    }

    match input {
        Input::Tokens(_) => {}
        Input::Keys(_) => return Err(InvalidQuery::NotWithKeys("items")),
        other => return Err(InvalidQuery::ItemsNotWith(other.kind())),
    }
    if items.len() > limits::ITEMS {
        return Err(InvalidQuery::TooManyItems(items.len()));
    }

    let mut items = items
        .into_iter()
        .enumerate()
        .map(|(index, wire)| item(index, wire))
        .collect::<Result<Vec<_>, _>>()?;
    items.sort_by_key(|item| item.offset);
    Ok(items)
}

fn item(index: usize, item: v1::MediaItem) -> Result<MediaItem, InvalidQuery> {
    let wrong = |part, seen, expected| {
        Err(InvalidQuery::Item {
            index,
            part,
            seen,
            expected,
        })
    };

    let bytes = item.identifier.len();
    if bytes == 0 || bytes > limits::IDENTIFIER_BYTES {
        return wrong("identifier", bytes as u64, "1 to 512 bytes");
    }
    if item.length == 0 {
        return wrong("length", 0, "at least 1 token");
    }
    if item.offset.checked_add(item.length).is_none() {
        return wrong(
            "offset",
            u64::from(item.offset),
            "an item that ends before 2^32 tokens",
        );
    }

    Ok(MediaItem {
        identifier: item.identifier,
        offset: item.offset,
        length: item.length,
    })
}

fn candidates(names: &[String]) -> Result<Vec<Candidate>, InvalidQuery> {
    if names.len() > limits::CANDIDATES {
        return Err(InvalidQuery::TooManyCandidates(names.len()));
    }

    let parse = |(index, name): (usize, &String)| {
        name.parse()
            .map_err(|error| InvalidQuery::Candidate { index, error })
    };
    names.iter().enumerate().map(parse).collect()
}

fn best_holders(count: u32) -> Result<usize, InvalidQuery> {
    let count = count as usize;
    if count > limits::ENDPOINTS {
        return Err(InvalidQuery::TooManyHolders(count));
    }
    Ok(count)
}

fn weights(weights: Option<MediumWeights>) -> Result<MediumWeights, InvalidQuery> {
    let weights = weights.unwrap_or_default();
    for medium in Medium::ALL {
        if let Some(weight) = weights.get(medium)
            && !(0.0..=1.0).contains(&weight)
        {
            return Err(InvalidQuery::Weight {
                medium: medium.as_str(),
                weight,
            });
        }
    }
    Ok(weights)
}

fn limit(limit: u32) -> Result<Option<usize>, InvalidQuery> {
    match limit {
        0 => Ok(None),
        limit if limit as usize > limits::ENDPOINTS => Err(InvalidQuery::LimitTooLarge(limit)),
        limit => Ok(Some(limit as usize)),
    }
}

fn text_keys(wire: v1::TextKeys) -> Result<Vec<BlockKey>, InvalidQuery> {
    let limit = limits::TEXT_BLOCKS as usize;
    check_size("text_keys", wire.keys.len(), "keys", limit)?;
    Ok(wire.keys.into_iter().map(BlockKey).collect())
}

fn estimation(wire: &v1::Estimation, input: &Input) -> Result<Estimation, InvalidQuery> {
    if !input.is_body() && !matches!(input, Input::Text(_)) {
        return Err(InvalidQuery::EstimationNotWith(input.kind()));
    }

    let or_default = |part, given: u32, default, limit: u32| match given {
        0 => Ok(default),
        seen if seen > limit => Err(InvalidQuery::Estimation { part, seen, limit }),
        seen => Ok(seen),
    };
    let default = Estimation::default();

    Ok(Estimation {
        block_bytes: or_default(
            "block_bytes",
            wire.block_bytes,
            default.block_bytes,
            limits::BLOCK_SIZE,
        )?,
        max_blocks: or_default(
            "max_blocks",
            wire.max_blocks,
            default.max_blocks,
            limits::TEXT_BLOCKS,
        )?,
    })
}

impl WireInput {
    /// Token ids as `token_ids_le`, which is quicker to send and to read than
    /// `tokens`.
    #[must_use]
    pub fn dense(ids: &[TokenId]) -> Self {
        let bytes: Vec<u8> = ids.iter().flat_map(|id| id.to_le_bytes()).collect();
        Self::TokenIdsLe(bytes.into())
    }
}
