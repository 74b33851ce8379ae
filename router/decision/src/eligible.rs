//! The endpoints that a request may go to.

use std::sync::Arc;

use hashbrown::HashSet;
use router_discovery::{PoolEndpoint, PoolView};

use crate::report::cut;
use crate::{EngineStates, Refused, RefusedKind, SampledLoads, Subset};

/// Ready endpoints that the subset allows and that serve the model, in the pool's order. Recently
/// failed endpoints are included only if there are no others. Never empty.
pub(crate) fn eligible<'a>(
    view: &'a PoolView,
    subset: &Subset,
    engines: Option<&dyn EngineStates>,
    model: &str,
) -> Result<Vec<&'a Arc<PoolEndpoint>>, Refused> {
    let mut eligible = allowed(&view.endpoints, subset);
    if eligible.is_empty() {
        return Err(no_endpoint(view));
    }
    let Some(engines) = engines else {
        return Ok(eligible);
    };
    if !model.is_empty() && !engines.all_serve(model) {
        eligible.retain(|endpoint| engines.serves(&endpoint.address, model));
    }
    if eligible.is_empty() {
        return Err(unknown_model(model));
    }
    let left_out = |endpoint: &&Arc<PoolEndpoint>| engines.is_left_out(&endpoint.address);
    if !eligible.iter().all(left_out) {
        eligible.retain(|endpoint| !left_out(endpoint));
    }
    Ok(eligible)
}

/// Prefill endpoints for the model. Failing ones are never included, because the decode endpoint
/// can compute the prompt itself.
pub(crate) fn eligible_for_prefill<'a>(
    view: &'a PoolView,
    subset: &Subset,
    engines: Option<&dyn EngineStates>,
    model: &str,
    loads: &dyn SampledLoads,
) -> Vec<&'a Arc<PoolEndpoint>> {
    let mut eligible = allowed(&view.prefill_endpoints, subset);
    eligible.retain(|endpoint| !loads.is_unreachable(&endpoint.address));
    if let Some(engines) = engines {
        eligible.retain(|endpoint| {
            let serves = model.is_empty() || engines.serves(&endpoint.address, model);
            serves && !engines.is_left_out(&endpoint.address)
        });
    }
    eligible
}

/// The endpoints that the subset allows, in the same order.
pub(crate) fn allowed<'a>(
    endpoints: &'a [Arc<PoolEndpoint>],
    subset: &Subset,
) -> Vec<&'a Arc<PoolEndpoint>> {
    let entries = match subset {
        Subset::Whole => return endpoints.iter().collect(),
        Subset::Only(entries) => entries.iter(),
    };
    let entries: HashSet<_> = entries
        .map(|entry| (entry.ip.to_canonical(), entry.port))
        .collect();
    let endpoints = endpoints.iter().filter(|endpoint| {
        let ip = endpoint.address.ip().to_canonical();
        entries.contains(&(ip, None)) || entries.contains(&(ip, Some(endpoint.address.port())))
    });
    endpoints.collect()
}

pub(crate) fn no_endpoint(view: &PoolView) -> Refused {
    let message = if view.endpoints.is_empty() && !view.prefill_endpoints.is_empty() {
        "only prefill endpoints are ready: the pool needs one whose llm-d.ai/role is decode"
    } else if view.endpoints.is_empty() {
        "no endpoint of the pool is ready"
    } else {
        "no ready endpoint of the pool is in the gateway's subset"
    };
    Refused::new(RefusedKind::NoEndpoint, message)
}

pub fn unknown_model(model: &str) -> Refused {
    let model = cut(model);
    let message = format!("the model `{model}` does not exist: GET /v1/models lists those that do");
    Refused::new(RefusedKind::UnknownModel, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SubsetEntry;

    fn view(addresses: &[&str]) -> PoolView {
        let endpoint = |address: &&str| {
            let name = format!("default/{address}");
            Arc::new(PoolEndpoint::new(name, address.parse().unwrap()))
        };
        PoolView {
            endpoints: addresses.iter().map(endpoint).collect(),
            ..PoolView::default()
        }
    }

    fn only(entries: &[(&str, Option<u16>)]) -> Subset {
        let entries = entries.iter().map(|(ip, port)| SubsetEntry {
            ip: ip.parse().unwrap(),
            port: *port,
        });
        Subset::Only(entries.collect())
    }

    #[test]
    fn a_subset_is_never_left() {
        let view = view(&["10.0.0.1:80", "10.0.0.1:81", "10.0.0.2:80", "[fd00::1]:80"]);
        let picked = |subset: &Subset| -> Vec<String> {
            allowed(&view.endpoints, subset)
                .iter()
                .map(|e| e.address.to_string())
                .collect()
        };
        assert_eq!(picked(&Subset::Whole).len(), 4);
        assert_eq!(picked(&only(&[])), Vec::<String>::new());
        assert_eq!(picked(&only(&[("10.0.0.9", None)])), Vec::<String>::new());
        let whole_address = only(&[("10.0.0.1", None)]);
        assert_eq!(picked(&whole_address), ["10.0.0.1:80", "10.0.0.1:81"]);
        let one_port = only(&[("10.0.0.1", Some(81)), ("10.0.0.2", Some(81))]);
        assert_eq!(picked(&one_port), ["10.0.0.1:81"]);
        assert_eq!(picked(&only(&[("fd00::1", Some(80))])), ["[fd00::1]:80"]);
        assert_eq!(picked(&only(&[("::ffff:10.0.0.2", None)])), ["10.0.0.2:80"]);
    }

    struct Engines;

    impl EngineStates for Engines {
        fn serves(&self, engine: &std::net::SocketAddr, model: &str) -> bool {
            model == "m" && engine.port() != 81
        }

        fn is_left_out(&self, engine: &std::net::SocketAddr) -> bool {
            engine.port() == 82
        }
    }

    #[test]
    fn engines_without_the_model_are_never_eligible_and_failing_ones_at_last() {
        let ports = |addresses: &[&str], model: &str| {
            let view = view(addresses);
            let eligible = eligible(&view, &Subset::Whole, Some(&Engines), model);
            eligible
                .map(|all| all.iter().map(|one| one.address.port()).collect::<Vec<_>>())
                .map_err(|refused| refused.kind)
        };
        let all = ["10.0.0.1:80", "10.0.0.1:81", "10.0.0.1:82"];
        assert_eq!(ports(&all, "m"), Ok(vec![80]));
        assert_eq!(ports(&all[1..], "m"), Ok(vec![82]));
        assert_eq!(ports(&all, ""), Ok(vec![80, 81]));
        assert_eq!(ports(&all, "other"), Err(RefusedKind::UnknownModel));
        assert_eq!(ports(&[], "m"), Err(RefusedKind::NoEndpoint));
    }
}
