//! `Debug` for messages that hold a user's text: sizes, never content.

use std::fmt;

use crate::llmd::GetPodScoresRequest;
use crate::v1::score_request::Input as WireInput;
use crate::v1::{ScoreRequest, TokenIds};
use crate::{Input, ScoreQuery};

impl fmt::Debug for ScoreRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScoreRequest")
            .field("request_id", &self.request_id)
            .field("model", &self.model)
            .field("input", &self.input)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for WireInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Input({} bytes)", self.encoded_len())
    }
}

impl fmt::Debug for TokenIds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenIds({})", self.ids.len())
    }
}

impl fmt::Debug for GetPodScoresRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GetPodScoresRequest")
            .field("model_name", &self.model_name)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Input({})", self.kind())
    }
}

impl fmt::Debug for ScoreQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScoreQuery")
            .field("request_id", &self.request_id)
            .field("model", &self.model)
            .field("input", &self.input)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_hides_prompts_and_salts() {
        let wire = ScoreRequest {
            input: Some(WireInput::Text("hush".to_owned())),
            cache_salt: Some("hush".to_owned()),
            ..Default::default()
        };
        let pods = GetPodScoresRequest {
            prompt: "hush".to_owned(),
            ..Default::default()
        };
        let query = ScoreQuery::new("m", Input::Text("hush".to_owned()));

        for text in [
            format!("{wire:?}"),
            format!("{pods:?}"),
            format!("{query:?}"),
        ] {
            assert!(!text.contains("hush"), "{text}");
        }
    }
}
