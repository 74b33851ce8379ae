//! Formats an error and its chain of causes as one text.

/// The error and its chain of causes in one line, for logs and statuses.
pub fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| (*cause).source()) {
        text = format!("{text}: {cause}");
    }
    text
}
