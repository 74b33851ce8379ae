//! From the requests of a replay to figures, comparisons and a chart.

pub(crate) mod chart;
pub(crate) mod compare;
pub(crate) mod figures;
pub(crate) mod summary;
