//! Converts the request bodies of Dynamo's and Mooncake's indexer APIs to score queries.

use axum::body::Bytes;
use proto_api::{Failure, FailureKind, Input, InvalidQuery, KeyForm, KeyList, ScoreQuery, limits};
use proto_model::{CacheSalt, Lora};
use serde::Deserialize;

use crate::http::instances::InstanceNames;
use crate::http::json::{self, HashNumber};
use crate::scoring::{ScoredEndpoint, UnencodedScoreResponse};

/// The default tenant of Mooncake and routing group of Dynamo. It stands for all clusters.
pub(super) const DEFAULT_GROUP: &str = "default";

/// The body of either dialect. Unknown fields are ignored, because both services ignore them and
/// clients send them.
#[derive(Deserialize)]
pub(super) struct DialectJson {
    model_name: Option<String>,
    model: Option<String>,
    token_ids: Option<Vec<u32>>,
    /// Dynamo's local hashes.
    block_hashes: Option<Vec<HashNumber>>,
    /// Mooncake's rolling hashes.
    #[serde(alias = "block_hash")]
    seq_hashes: Option<Vec<HashNumber>>,
    lora_name: Option<String>,
    lora_id: Option<i64>,
    cache_salt: Option<String>,
    block_size: Option<u32>,
    instance_id: Option<String>,
    tenant_id: Option<String>,
    routing_group: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    Dynamo,
    Mooncake,
}

/// Which endpoints of the answer a request asks about, and in which dialect.
#[derive(Debug)]
pub(super) struct EndpointSelection {
    pub(super) dialect: Dialect,
    pub(super) group: String,
    instance: Option<String>,
    block_size: Option<u32>,
    /// Whether the request's hashes are valid for the base model only, not for an adapter.
    base_model_only: bool,
}

impl DialectJson {
    /// `list` is the token ids, if they were taken out of the body.
    pub(super) fn read(body: &Bytes, list: Option<Vec<u32>>) -> Result<Self, Failure> {
        let mut read: Self = json::parse(body)?;
        read.token_ids = list.or(read.token_ids);
        Ok(read)
    }

    pub(super) fn into_query(mut self) -> Result<(EndpointSelection, ScoreQuery), Failure> {
        let ids = self
            .token_ids
            .take()
            .ok_or_else(|| missing("token_ids", "/query"))?;
        if ids.len() > limits::TOKENS {
            return Err(too_large("token_ids", ids.len(), limits::TOKENS));
        }

        let salt = self.cache_salt.take().filter(|salt| !salt.is_empty());
        if let Some(salt) = &salt
            && salt.len() > limits::SALT_BYTES
        {
            return Err(InvalidQuery::Salt(salt.len()).into());
        }

        let (selection, mut query) = self.into_parts(Input::Tokens(ids))?;
        query.extras.salt = salt.map(CacheSalt::new);
        Ok((selection, query))
    }

    /// `/query_by_hash`: local hashes (Dynamo) or rolling ones (Mooncake).
    pub(super) fn into_query_by_hash(mut self) -> Result<(EndpointSelection, ScoreQuery), Failure> {
        self.refuse_salt()?;
        let dialect = self.dialect()?;
        let (field, values, form) = match dialect {
            Dialect::Dynamo => {
                self.refuse_dynamo_lora()?;
                ("block_hashes", self.block_hashes.take(), KeyForm::Local)
            }
            Dialect::Mooncake => ("seq_hashes", self.seq_hashes.take(), KeyForm::Rolling),
        };
        let values = values.ok_or_else(|| missing(field, "/query_by_hash"))?;
        if values.len() > limits::KEYS {
            return Err(too_large(field, values.len(), limits::KEYS));
        }

        let keys = KeyList {
            values: values.into_iter().map(|hash| hash.0).collect(),
            form,
            block_size: self.block_size.filter(|size| *size != 0),
            prompt_tokens: None,
        };
        let (mut selection, query) = self.into_parts(Input::Keys(keys))?;
        selection.base_model_only = dialect == Dialect::Dynamo;
        Ok((selection, query))
    }

    fn into_parts(self, input: Input) -> Result<(EndpointSelection, ScoreQuery), Failure> {
        let dialect = self.dialect()?;
        let lora = self.lora()?;
        let (model, group, block_size) = match dialect {
            // Dynamo's block size is the indexer's, and tenant_id is ignored.
            Dialect::Dynamo => (self.model_name, self.routing_group, None),
            Dialect::Mooncake => {
                let size = self
                    .block_size
                    .filter(|size| *size != 0)
                    .ok_or_else(|| missing("block_size", "Mooncake's query routes"))?;
                (self.model, self.tenant_id, Some(size))
            }
        };

        let mut query = ScoreQuery::new(model.unwrap_or_default(), input);
        query.extras.lora = lora.map(Lora::named);
        let group = group.filter(|group| !group.is_empty());
        // Dynamo's reply omits unmatched endpoints, but they show whether a group exists.
        query.include_unmatched = dialect == Dialect::Mooncake || group.is_some();

        let selection = EndpointSelection {
            dialect,
            group: group.unwrap_or_else(|| DEFAULT_GROUP.to_owned()),
            instance: self.instance_id,
            block_size,
            base_model_only: false,
        };
        Ok((selection, query))
    }

    fn dialect(&self) -> Result<Dialect, Failure> {
        let is_set = |name: &Option<String>| name.as_ref().is_some_and(|name| !name.is_empty());
        let seen = match (is_set(&self.model_name), is_set(&self.model)) {
            (true, false) => return Ok(Dialect::Dynamo),
            (false, true) => return Ok(Dialect::Mooncake),
            (true, true) => "both are set",
            (false, false) => "neither is set",
        };
        let text = format!("set model_name (Dynamo) or model (Mooncake); {seen}");
        Err(invalid("model", text))
    }

    fn lora(&self) -> Result<Option<String>, Failure> {
        let name = self.lora_name.clone().filter(|name| !name.is_empty());
        // Mooncake's clients write -1 for "none".
        match (name, self.lora_id.filter(|id| *id >= 0)) {
            (Some(_), Some(_)) => Err(invalid(
                "lora_id",
                "lora_id and lora_name are both set; set lora_name only",
            )),
            (Some(name), None) if name.len() > limits::NAME_BYTES => {
                Err(InvalidQuery::NameTooLong {
                    field: "lora_name",
                    length: name.len(),
                }
                .into())
            }
            (name, id) => Ok(name.or_else(|| id.map(|id| format!("#{id}")))),
        }
    }

    fn refuse_salt(&self) -> Result<(), Failure> {
        match self.cache_salt.as_deref() {
            None | Some("") => Ok(()),
            Some(_) => Err(invalid(
                "cache_salt",
                "a salt changes the hashes themselves and cannot be added to them; \
                 leave it out, or send token_ids to /query",
            )),
        }
    }

    fn refuse_dynamo_lora(&self) -> Result<(), Failure> {
        match self.lora_name.as_deref() {
            None | Some("") => Ok(()),
            Some(_) => Err(invalid(
                "lora_name",
                "Dynamo seeds an adapter's local hashes with its name, so they are not comparable \
                 with this index's; send token_ids to /query",
            )),
        }
    }
}

impl EndpointSelection {
    /// Refuses an outcome for an adapter if the hashes are valid for the base model only.
    pub(super) fn check(
        &self,
        outcome: UnencodedScoreResponse,
    ) -> Result<UnencodedScoreResponse, Failure> {
        if self.base_model_only && outcome.answer.lora.is_some() {
            return Err(invalid(
                "model_name",
                "this is an adapter, whose hashes Dynamo seeds with its name; send token_ids to /query",
            ));
        }
        Ok(outcome)
    }

    /// Whether Mooncake answers this failure with an empty list: no endpoint serves the model, or
    /// none with this block size.
    pub(super) fn is_empty_result(&self, failure: &Failure) -> bool {
        let block_size = failure.field.as_deref() == Some("keys.block_size");
        self.dialect == Dialect::Mooncake && (failure.kind == FailureKind::NotFound || block_size)
    }

    /// Dynamo has an indexer per group, and reports an unknown group as an error.
    pub(super) fn unknown_group(&self) -> Option<Failure> {
        let is_named = self.dialect == Dialect::Dynamo && self.group != DEFAULT_GROUP;
        is_named.then(|| {
            let group: String = self.group.chars().take(64).collect();
            let text = format!("no endpoint of routing_group {group}; groups are clusters here");
            Failure::of_field(FailureKind::NotFound, "routing_group", text)
        })
    }

    /// Whether the request asks about this endpoint.
    pub(super) fn wants(&self, scored: &ScoredEndpoint, instances: &InstanceNames) -> bool {
        let endpoint = &scored.publisher.endpoint;
        (self.group == DEFAULT_GROUP || self.group == endpoint.cluster())
            && self
                .block_size
                .is_none_or(|size| size == scored.block_size())
            && self
                .instance
                .as_ref()
                .is_none_or(|id| instances.refers_to(id, endpoint))
    }
}

fn invalid(field: &'static str, text: impl Into<String>) -> Failure {
    Failure::of_field(FailureKind::InvalidArgument, field, text)
}

fn missing(field: &'static str, route: &str) -> Failure {
    invalid(field, format!("{field} is missing; {route} needs it"))
}

fn too_large(field: &'static str, size: usize, limit: usize) -> Failure {
    let text = format!("{field} has {size} elements; at most {limit} are allowed");
    Failure::of_field(FailureKind::TooLarge, field, text)
}
