//! Enums and names, to the wire and back.

use proto_model::{
    CacheGroup, Endpoint, EndpointError, Extras, GroupNeeds, KeySpace, LearningPhase, Medium,
    Profile, Publisher, Rank, RouteKind, Trust,
};

use crate::{InvalidResponse, v1};

impl From<Trust> for v1::Trust {
    fn from(trust: Trust) -> Self {
        match trust {
            Trust::Estimated => Self::Estimated,
            Trust::Suspect => Self::Suspect,
            Trust::Partial => Self::Partial,
            Trust::Exact => Self::Exact,
        }
    }
}

impl From<LearningPhase> for v1::LearningPhase {
    fn from(phase: LearningPhase) -> Self {
        match phase {
            LearningPhase::Checking { .. } => Self::Checking,
            LearningPhase::Linking => Self::Linking,
            LearningPhase::Done => Self::Done,
        }
    }
}

impl From<Profile> for v1::Profile {
    fn from(profile: Profile) -> Self {
        match profile {
            Profile::Content => Self::Content,
            Profile::Engine => Self::Engine,
        }
    }
}

impl From<Medium> for v1::Medium {
    fn from(medium: Medium) -> Self {
        match medium {
            Medium::Gpu => Self::Gpu,
            Medium::Cpu => Self::Cpu,
            Medium::Disk => Self::Disk,
            Medium::Remote => Self::Remote,
        }
    }
}

impl From<RouteKind> for v1::RouteKind {
    fn from(kind: RouteKind) -> Self {
        match kind {
            RouteKind::Speculative => Self::Speculative,
            RouteKind::Estimated => Self::Estimated,
        }
    }
}

impl From<&Publisher> for v1::PublisherName {
    fn from(publisher: &Publisher) -> Self {
        Self {
            cluster: publisher.endpoint.cluster().to_owned(),
            address: publisher.endpoint.address().to_owned(),
            rank: publisher.rank.0,
        }
    }
}

impl From<&KeySpace> for v1::Space {
    fn from(space: &KeySpace) -> Self {
        Self {
            profile: v1::Profile::from(space.profile).into(),
            model: space.model.clone(),
            lora: space.lora.clone(),
            block_size: space.block_size,
            extras_hidden: space.extras == Extras::Hidden,
            scope: space.scope().0,
            lookahead: space.lookahead().into(),
            group: space.group().map(Into::into),
            anchor: space.anchor(),
        }
    }
}

impl From<CacheGroup> for v1::CacheGroup {
    fn from(group: CacheGroup) -> Self {
        let (needs, window) = match group.needs {
            GroupNeeds::Unknown => (v1::GroupNeeds::Unspecified, 0),
            GroupNeeds::State => (v1::GroupNeeds::State, 0),
            GroupNeeds::Window(tokens) => (v1::GroupNeeds::Window, tokens),
            GroupNeeds::Chunk(tokens) => (v1::GroupNeeds::Chunk, tokens),
            GroupNeeds::Prefix => (v1::GroupNeeds::Prefix, 0),
            GroupNeeds::Tail => (v1::GroupNeeds::Tail, 0),
        };
        Self {
            number: group.number.into(),
            needs: needs.into(),
            window,
        }
    }
}

/// An enum's number that this version does not know.
pub(crate) struct UnknownEnumNumber {
    pub(crate) field: &'static str,
    pub(crate) value: i32,
}

impl From<UnknownEnumNumber> for InvalidResponse {
    fn from(unknown: UnknownEnumNumber) -> Self {
        let UnknownEnumNumber { field, value } = unknown;
        Self::Unknown { field, value }
    }
}

/// The element of `values` that has this number on the wire.
pub(crate) fn known<T, W>(
    field: &'static str,
    value: i32,
    values: &[T],
) -> Result<T, UnknownEnumNumber>
where
    T: Copy,
    W: From<T> + Into<i32>,
{
    let has_number = |candidate: &&T| W::from(**candidate).into() == value;
    let found = values.iter().find(has_number).copied();
    found.ok_or(UnknownEnumNumber { field, value })
}

pub(crate) fn trust(value: i32) -> Result<Trust, UnknownEnumNumber> {
    use Trust::{Estimated, Exact, Partial, Suspect};
    known::<_, v1::Trust>("trust", value, &[Estimated, Suspect, Partial, Exact])
}

pub(crate) fn profile(value: i32) -> Result<Profile, UnknownEnumNumber> {
    let values = [Profile::Content, Profile::Engine];
    known::<_, v1::Profile>("profile", value, &values)
}

pub(crate) fn medium(value: i32) -> Result<Medium, UnknownEnumNumber> {
    known::<_, v1::Medium>("medium", value, &Medium::ALL)
}

pub(crate) fn route_kind(value: i32) -> Result<RouteKind, UnknownEnumNumber> {
    let values = [RouteKind::Speculative, RouteKind::Estimated];
    known::<_, v1::RouteKind>("kind", value, &values)
}

pub(crate) fn publisher(
    cluster: &str,
    address: &str,
    rank: u32,
) -> Result<Publisher, EndpointError> {
    Ok(Publisher {
        endpoint: Endpoint::new(cluster, address)?,
        rank: Rank(rank),
    })
}

/// Combines the last fields of a `Space`.
pub(crate) fn extras(wire: &v1::Space) -> Result<Extras, UnknownEnumNumber> {
    let lookahead =
        u8::try_from(wire.lookahead).map_err(|_| out_of_range("lookahead", wire.lookahead))?;

    Ok(match (wire.group, wire.anchor) {
        (Some(group), _) => Extras::Group(cache_group(group)?),
        (None, Some(anchor)) => Extras::Inner { anchor, lookahead },
        (None, None) if wire.extras_hidden => Extras::Hidden,
        (None, None) => Extras::published(lookahead),
    })
}

/// `needs` may have a value that only newer versions know, which reads as `Unknown`.
pub(crate) fn cache_group(group: v1::CacheGroup) -> Result<CacheGroup, UnknownEnumNumber> {
    let number = group.number;
    Ok(CacheGroup {
        number: u16::try_from(number).map_err(|_| out_of_range("group.number", number))?,
        needs: match group.needs() {
            v1::GroupNeeds::Unspecified => GroupNeeds::Unknown,
            v1::GroupNeeds::State => GroupNeeds::State,
            v1::GroupNeeds::Window => GroupNeeds::Window(group.window),
            v1::GroupNeeds::Chunk => GroupNeeds::Chunk(group.window),
            v1::GroupNeeds::Prefix => GroupNeeds::Prefix,
            v1::GroupNeeds::Tail => GroupNeeds::Tail,
        },
    })
}

fn out_of_range(field: &'static str, value: u32) -> UnknownEnumNumber {
    let value = value.cast_signed();
    UnknownEnumNumber { field, value }
}

pub(crate) fn space(wire: v1::Space) -> Result<KeySpace, InvalidResponse> {
    let extras = extras(&wire)?;
    let space = KeySpace {
        profile: profile(wire.profile)?,
        model: wire.model,
        lora: wire.lora,
        block_size: wire.block_size,
        extras,
    };

    let expected = space.scope().0;
    if wire.scope != expected {
        return Err(InvalidResponse::Scope {
            found: wire.scope,
            expected,
        });
    }
    Ok(space)
}
