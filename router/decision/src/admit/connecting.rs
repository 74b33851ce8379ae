//! Refuses a body with a field that makes an engine connect to another host, unless its client is trusted.

use common_openai::{BodyDecoder, Refused, RefusedKind, connecting_field_in, has_unknown_coding};

use crate::request::ParsedRequest;
use crate::{ClientOrigin, PickerSettings, RouteRequest};

pub(super) struct ConnectingFieldRule {
    trusts_clients: bool,
    refuses_trusted: bool,
}

impl ConnectingFieldRule {
    pub(super) fn new(settings: &PickerSettings) -> Self {
        Self {
            trusts_clients: settings.trust_clients,
            refuses_trusted: settings.refuse_connecting_fields,
        }
    }

    pub(super) async fn check(
        &self,
        route: &RouteRequest,
        parsed: &ParsedRequest<'_>,
        decoder: &BodyDecoder,
    ) -> Result<(), Refused> {
        // A scheduler reaches the engines by itself.
        let origin = route.client.as_ref().map(|client| client.origin);
        let is_trusted = self.trusts_clients || origin == Some(ClientOrigin::Scheduler);
        if is_trusted && !self.refuses_trusted {
            return Ok(());
        }
        let Some(body) = &route.body else {
            return Ok(());
        };

        let field = match parsed.text() {
            Some((_, fields)) if !has_unknown_coding(&route.headers) => fields.connecting,
            // The box keeps this rare future from enlarging that of every request.
            _ => {
                let reading = connecting_field_in(decoder, &route.headers, body, route.deadline);
                let field = Box::pin(reading).await;
                field.map_err(|refused| self.naming_the_setting(refused))?
            }
        };
        let Some(field) = field else {
            return Ok(());
        };

        let message =
            format!("the field `{field}` makes an engine connect to another host: leave it out");
        Err(self.naming_the_setting(Refused::new(RefusedKind::Forbidden, message)))
    }

    fn naming_the_setting(&self, mut refused: Refused) -> Refused {
        refused.message += match (refused.kind, self.refuses_trusted) {
            (RefusedKind::Crowded, _) => "",
            (_, true) => {
                ". To allow it, set `epp.trust_clients` without `epp.refuse_connecting_fields`"
            }
            (_, false) => ". If the clients are routers, `epp.trust_clients` allows it",
        };
        refused
    }
}
