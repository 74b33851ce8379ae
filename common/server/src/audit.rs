//! The audit log: one line for each administrative change, by an operator or by a store node.

/// The target of the audit log's lines, for `telemetry.log_level`.
pub const AUDIT: &str = "kvatlas_audit";
