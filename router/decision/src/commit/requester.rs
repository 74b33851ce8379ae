//! Whose request it was: the name of its key, its tenant and its conversation.

use std::sync::Arc;

use common_openai::truncated;
use proto_api::{
    label_of_conversation_id, label_of_conversation_name, label_of_conversation_opening,
};

use crate::admit::AdmittedRequest;
use crate::request::prompt_hashes::{conversation_header, conversation_name};
use crate::{KnownClient, RouteRequest};

/// The fields of a reported decision that name the request's origin.
#[derive(Default)]
pub(crate) struct Requester {
    pub(super) key: Option<String>,
    pub(super) tenant: Option<String>,
    pub(super) conversation: Option<String>,
}

impl Requester {
    /// For a request of which the front end knows only the key.
    pub(crate) fn of_client(client: &KnownClient) -> Self {
        let reported = |name: &Arc<str>| truncated(name).to_owned();
        Self {
            key: client.key_name.as_ref().map(reported),
            tenant: client.tenant_name.as_ref().map(reported),
            conversation: None,
        }
    }

    /// Reads no body, so it also names a request that is refused before its body is parsed.
    pub(crate) fn of_route(route: &RouteRequest) -> Self {
        let mut requester = match &route.client {
            Some(client) => Self::of_client(client),
            None => Self {
                tenant: route.tenant_header().map(|name| truncated(name).to_owned()),
                ..Self::default()
            },
        };

        requester.conversation = conversation_header(route).map(label_of_conversation_id);
        requester
    }

    /// Adds the conversation that the body names, or else the one that the prompt begins.
    pub(crate) fn read_body(&mut self, request: &AdmittedRequest<'_>) {
        if self.conversation.is_some() {
            return;
        }

        let opening = request.hashes.conversation;
        self.conversation = match conversation_name(&request.route, &request.parsed) {
            Some(id) => Some(label_of_conversation_name(id)),
            None => opening.map(label_of_conversation_opening),
        };
    }
}
