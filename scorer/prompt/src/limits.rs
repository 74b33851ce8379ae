//! Limits on a request and on the rendering of its template.

/// Limits on one request body, checked before memory is allocated in proportion to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestLimits {
    pub body_bytes: usize,
    pub messages: usize,
    /// Content parts and tool calls of one message, and tools and documents of a
    /// request.
    pub items: usize,
    pub prompts: usize,
    /// Token ids given in one request, over all its prompts.
    pub token_ids: usize,
    /// Bytes of a template in the request. 0 refuses such templates, as vLLM does without
    /// `--trust-request-chat-template`. An allowed template can exhaust the process's memory or
    /// crash it.
    pub template_bytes: usize,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            body_bytes: 16 << 20,
            messages: 16_384,
            items: 4_096,
            prompts: 1_024,
            token_ids: 4 << 20,
            template_bytes: 0,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RenderLimits {
    /// The work that a template may do. An instruction costs one unit, and so do 64 bytes that it
    /// copies. A common template runs about 50 instructions for each message.
    pub fuel: u64,
    pub output_bytes: usize,
}

impl RenderLimits {
    /// The fuel of a template that came in a request, besides that for copying the chat's text.
    pub const REQUEST_FUEL: u64 = 300_000;
    /// The longest template in bytes that may come in a request, whatever
    /// [`RequestLimits::template_bytes`] says.
    pub const REQUEST_TEMPLATE_BYTES: usize = 64 << 10;

    /// The limits for the chat of a body with this size. A template can repeat a long name for each of
    /// many messages, or indent each of many values deeply.
    pub(crate) fn for_body(self, body_bytes: usize) -> Self {
        const TEMPLATES_OWN_BYTES: usize = 128 << 10;
        const BYTES_PER_BODY_BYTE: usize = 4;

        let output_bytes = TEMPLATES_OWN_BYTES + BYTES_PER_BODY_BYTE * body_bytes;
        Self {
            output_bytes: self.output_bytes.min(output_bytes),
            ..self
        }
    }

    /// The limits of a template that came with a chat of this size. Some templates append each message
    /// to one string, and so copy the whole text several times for each message.
    pub(crate) fn for_request(self, messages: usize, text_bytes: usize) -> Self {
        const COPIES_PER_MESSAGE: u64 = 16;
        const BYTES_PER_FUEL: u64 = 64;

        let copied_bytes = COPIES_PER_MESSAGE * messages as u64 * text_bytes as u64;
        let fuel = Self::REQUEST_FUEL + copied_bytes / BYTES_PER_FUEL;
        Self {
            fuel: self.fuel.min(fuel),
            ..self
        }
    }
}

impl Default for RenderLimits {
    fn default() -> Self {
        Self {
            fuel: 20_000_000,
            output_bytes: 64 << 20,
        }
    }
}
