//! The inputs that one request gives to an engine's health: the size of its prompt, and its outcome.

/// A request's prompt.
#[derive(Debug, Clone, Copy, Default)]
pub struct PromptProfile {
    /// Tokens that the engine has to compute.
    pub tokens: u32,
    pub is_streamed: bool,
    /// The engine has to download or decode pictures, sounds or videos first.
    pub is_multimodal: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// A token, or a whole answer, has come.
    Served,
    /// Status 5xx, or the connection ended.
    Failed,
    /// It failed, and another engine has served it.
    FailedAlone,
    /// It failed, and so it did at the other engines that were tried.
    FailedEverywhere,
    /// The engine works, and has no room for the request.
    Busy,
    Unreachable,
    /// Nothing had come when the client left.
    Abandoned,
    /// The request says nothing about the engine.
    Unknown,
}
