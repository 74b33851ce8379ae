//! Size limits, which are part of the API contract. A larger request is refused with the limit in
//! the message, never truncated.

/// One gRPC message or HTTP body, in bytes, unless `scorer.request_bytes` allows more.
pub const MESSAGE_BYTES: usize = 8 << 20;

/// The longest request body that a picker sends to a scorer, in bytes.
pub const PROMPT_BYTES: usize = 4 << 20;

/// Token ids of one prompt.
pub const TOKENS: usize = 1 << 20;

/// Block keys of one prompt.
pub const KEYS: usize = 1 << 20;

/// Tokens per block.
pub const BLOCK_SIZE: u32 = 1 << 16;

/// A model's or adapter's name, in bytes.
pub const NAME_BYTES: usize = 512;

/// A request id, in bytes.
pub const REQUEST_ID_BYTES: usize = 128;

/// A cache salt, in bytes.
pub const SALT_BYTES: usize = 4096;

/// Multimodal items of one prompt.
pub const ITEMS: usize = 4096;

/// A multimodal item's identifier, in bytes.
pub const IDENTIFIER_BYTES: usize = 512;

/// Candidate endpoints of one request.
pub const CANDIDATES: usize = 16_384;

/// Regions of one `PickRequest`.
pub const REGIONS: usize = 64;

/// Requests of one `PickBatchRequest`, with their samples.
pub const PICK_BATCH: usize = 4096;

/// Candidates of all requests of one `PickBatchRequest`, and likewise their regions.
pub const PICK_BATCH_NAMES: usize = 1 << 18;

/// Reports of one `PickReportRequest`.
pub const PICK_REPORTS: usize = 16_384;

/// Endpoints in one answer.
pub const ENDPOINTS: usize = 16_384;

/// Endpoints on one page of the list.
pub const PAGE: usize = 1000;

/// Warnings in one answer.
pub const WARNINGS: usize = 16;

/// Stores that one scorer follows.
pub const STORES: usize = 64;

/// A model's or adapter's name in a batch, in bytes. Engines' events may have
/// longer ones than requests.
pub const STORED_NAME_BYTES: usize = 8192;

/// Block keys of one recorded route.
pub const ROUTE_KEYS: usize = 1 << 16;

/// The host of a leader's address, in bytes: the longest DNS name.
pub const HOST_BYTES: usize = 255;

/// The longest lifetime of a speculative route, in milliseconds.
pub const ROUTE_LIFETIME_MS: u32 = 60_000;

/// Keys of estimated routes that are remembered for one endpoint.
pub const ROUTE_CAPACITY: u32 = 1 << 20;

/// Reports of one `RouteReportRequest`.
pub const ROUTE_REPORTS: usize = 1024;

/// One `RecordRouteRequest` or `RouteReportRequest`, in bytes.
pub const ROUTE_MESSAGE_BYTES: usize = 1 << 20;

/// One reported decision, in bytes.
pub const DECISION_BYTES: usize = 4096;

/// Endpoints of one reported decision.
pub const DECISION_ENDPOINTS: usize = 16;

/// Lists of route keys in one answer.
pub const ROUTE_KEY_LISTS: usize = 4;

/// Blocks of a prompt's text that estimation looks at.
pub const TEXT_BLOCKS: u32 = 16_384;
