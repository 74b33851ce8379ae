//! Publishers' headers. A header is a publisher's position in its event stream, without its blocks.
//! It suffices to decide which messages are new.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use indexer_state::{ImagePiece, PublisherImage, Restorer, State, StateLimits};
use proto_model::{Endpoint, Holder, Publisher, Rules};
use tokio::time::Instant;

use crate::error::LinkError;
use crate::link::HashFields;
use crate::stored::{decode_header, encode_header};

/// The field of an endpoint's hash that holds its version.
const VERSION: &[u8] = b"v";

/// The version of an endpoint without a key.
const NO_VERSION: &str = "0";

/// Most endpoints cached. Beyond that the cache is cleared.
const CACHED_MAX: usize = 65_536;

/// The cache is also cleared this often, because it does not learn of all endpoints that leave.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// The headers of one endpoint's publishers, as stored under its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EndpointPublisherHeaders {
    /// Changes with every write to the key, and is never used twice.
    pub(crate) version: String,
    pub(crate) ranks: BTreeMap<u32, PublisherImage>,
}

impl Default for EndpointPublisherHeaders {
    fn default() -> Self {
        Self {
            version: NO_VERSION.to_owned(),
            ranks: BTreeMap::new(),
        }
    }
}

impl EndpointPublisherHeaders {
    pub(crate) fn read(fields: HashFields) -> Result<Self, LinkError> {
        let malformed = LinkError::Malformed {
            what: "a field of an endpoint's headers",
        };

        let mut headers = Self::default();
        for (field, value) in fields {
            if field == VERSION {
                headers.version = String::from_utf8(value).map_err(|_| malformed.clone())?;
            } else {
                let rank = std::str::from_utf8(&field)
                    .ok()
                    .and_then(|text| text.parse().ok())
                    .ok_or_else(|| malformed.clone())?;
                headers.ranks.insert(rank, decode_header(&value)?);
            }
        }
        Ok(headers)
    }
}

/// A cache of headers. A commit that conflicts returns the outdated ones.
#[derive(Debug, Default)]
pub(crate) struct PublisherHeaderCache {
    endpoints: HashMap<Endpoint, EndpointPublisherHeaders>,
    /// When the oldest entry was added.
    filled_since: Option<Instant>,
}

impl PublisherHeaderCache {
    pub(crate) fn knows(&self, endpoint: &Endpoint) -> bool {
        self.endpoints.contains_key(endpoint)
    }

    pub(crate) fn get(&self, endpoint: &Endpoint) -> Option<&EndpointPublisherHeaders> {
        self.endpoints.get(endpoint)
    }

    pub(crate) fn put(&mut self, endpoint: Endpoint, headers: EndpointPublisherHeaders) {
        self.filled_since.get_or_insert_with(Instant::now);
        self.endpoints.insert(endpoint, headers);
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Clears a large or old cache. Call it only between groups, because a group needs the headers
    /// that it has read.
    pub(crate) fn clear_if_due(&mut self) {
        let is_old = self
            .filled_since
            .is_some_and(|since| since.elapsed() >= CACHE_TTL);
        if is_old || self.endpoints.len() > CACHED_MAX {
            self.clear();
        }
    }
}

/// What a commit does to one endpoint's key.
#[derive(Debug)]
pub(crate) struct EndpointHeaderUpdate {
    pub(crate) endpoint: Endpoint,
    /// The version that the batches were checked against.
    pub(crate) version: String,
    pub(crate) removed: bool,
    /// Ranks and their new headers; `None` where the rank was removed.
    pub(crate) fields: Vec<(u32, Option<Vec<u8>>)>,
    pub(crate) after: BTreeMap<u32, PublisherImage>,
}

impl EndpointHeaderUpdate {
    /// The change from the stored headers to `after`.
    pub(crate) fn new(
        endpoint: Endpoint,
        before: &EndpointPublisherHeaders,
        after: BTreeMap<u32, PublisherImage>,
    ) -> Result<Self, LinkError> {
        let mut fields = Vec::new();
        for (rank, image) in &after {
            if before.ranks.get(rank) != Some(image) {
                fields.push((*rank, Some(encode_header(image)?)));
            }
        }
        for rank in before.ranks.keys() {
            if !after.contains_key(rank) {
                fields.push((*rank, None));
            }
        }

        Ok(Self {
            endpoint,
            version: before.version.clone(),
            removed: after.is_empty() && !before.ranks.is_empty(),
            fields,
            after,
        })
    }

    /// Publishers added, less those removed.
    pub(crate) fn added(&self, before: &EndpointPublisherHeaders) -> i64 {
        self.after.len() as i64 - before.ranks.len() as i64
    }

    /// What the key holds once the commit has given it `version`.
    pub(crate) fn committed(self, version: &str) -> (Endpoint, EndpointPublisherHeaders) {
        let version = if self.removed {
            NO_VERSION.to_owned()
        } else if self.fields.is_empty() {
            self.version
        } else {
            version.to_owned()
        };
        let ranks = self.after;
        (self.endpoint, EndpointPublisherHeaders { version, ranks })
    }
}

/// A state with only this publisher, and without blocks.
pub(crate) fn state_of(header: &PublisherImage, limits: StateLimits) -> Result<State, LinkError> {
    let image = PublisherImage {
        holder: Holder(1),
        ..header.clone()
    };
    let begin = ImagePiece::Begin {
        next_holder: 2,
        publishers: 1,
    };
    let publisher = ImagePiece::Publisher(Box::new(image));

    let mut restorer = Restorer::new(limits);
    let restored = [begin, publisher, ImagePiece::End]
        .into_iter()
        .try_for_each(|piece| restorer.push(piece))
        .and_then(|()| restorer.finish());
    restored.map_err(|_| LinkError::Malformed {
        what: "a publisher's header",
    })
}

/// The header in a single-publisher state; `None` if the state lacks the publisher.
pub(crate) fn header_of(
    state: &State,
    publisher: &Publisher,
    rules: Rules,
) -> Option<PublisherImage> {
    state.cursor(publisher)?;

    let mut image = state.image().find_map(|piece| match piece {
        ImagePiece::Publisher(image) => Some(*image),
        _ => None,
    })?;

    // Only older rules refuse a command for its publisher's key spaces. A header cannot tell which
    // spaces still have blocks.
    if rules >= Rules::FOURTH {
        image.spaces.clear();
    }

    Some(PublisherImage {
        holder: Holder(0),
        groups: Vec::new(),
        excluded: Vec::new(),
        blocks: 0,
        parked: 0,
        ..image
    })
}
