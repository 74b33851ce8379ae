//! Clamps a ratio to the range from 0 to 1, because engines and operators may give any number.

/// Clamps to 0 to 1. NaN becomes 0.
pub fn share(value: f64) -> f64 {
    if value.is_nan() {
        0.0
    } else {
        value.clamp(0.0, 1.0)
    }
}
