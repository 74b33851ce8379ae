//! The request for which candidates are compared.

/// What the selection needs to know of a request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SelectionRequest {
    /// Tokens of the prompt; 0: unknown.
    pub prompt_tokens: u32,
    /// Below 0 the request is shed when every endpoint is saturated.
    pub priority: i32,
    /// Decides among near-ties. Requests with the same seed break ties the same way.
    pub seed: u64,
    /// How many endpoints to rank; 0 counts as 1.
    pub choices: usize,
    /// Share of the pool's requests that only engines' metrics show: 0 to 1. The larger it is, the
    /// wider requests are spread, because their senders see the same endpoint idle as this picker.
    pub others: f64,
}
