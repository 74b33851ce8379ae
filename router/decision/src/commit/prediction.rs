//! What an endpoint's events say of a prompt, for scorers to compare with the engine's own figure.

use proto_api::v1;

use router_openai::ApiPath;

/// `keys` are the prompt's. `None` unless the endpoint has sent events.
pub(crate) fn prediction(
    path: ApiPath,
    row: &v1::EndpointScore,
    keys: &[v1::RouteKeys],
    several_ranks: bool,
) -> Option<v1::Prediction> {
    let api = match path {
        ApiPath::Chat => "chat",
        ApiPath::Completion => "completion",
        ApiPath::Responses => "responses",
        ApiPath::Messages => "messages",
        _ => return None,
    };
    if row.trust() == v1::Trust::Estimated {
        return None;
    }
    let confirmed_tokens = row.reusable_tokens.saturating_sub(row.speculative_tokens);
    let next = confirmed_tokens.checked_div(row.block_size)? as usize;
    let fits =
        |list: &&v1::RouteKeys| (list.profile, list.block_size) == (row.profile, row.block_size);
    Some(v1::Prediction {
        api: api.to_owned(),
        confirmed_tokens,
        block_size: row.block_size,
        next_key: keys
            .iter()
            .find(fits)
            .and_then(|list| list.keys.get(next).copied()),
        exact: row.trust() == v1::Trust::Exact,
        several_ranks,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn speculation_is_no_part_of_a_prediction() {
        let row = v1::EndpointScore {
            reusable_tokens: 48,
            speculative_tokens: 32,
            block_size: 16,
            trust: v1::Trust::Exact.into(),
            ..Default::default()
        };
        let keys = [v1::RouteKeys {
            block_size: 16,
            keys: vec![7, 8, 9],
            ..Default::default()
        }];
        let found = prediction(ApiPath::Messages, &row, &keys, false).unwrap();
        assert_eq!((found.confirmed_tokens, found.next_key), (16, Some(8)));
        assert!(found.exact && found.api == "messages");
    }
}
