//! The metrics that hold predicted cache hits against those that engines report.

use common_server::metrics::{Counter, Registry};

#[derive(Debug)]
pub struct PredictionStats {
    pub compared: Counter,
    pub compared_exact: Counter,
    pub predicted_tokens: Counter,
    pub cached_tokens: Counter,
    pub error_tokens: Counter,
}

impl PredictionStats {
    pub(super) fn new(all: &mut Registry) -> Self {
        Self {
            compared: all.declare(
                "kvatlas_epp_predictions",
                "Finished requests in tracking mode whose engine reported its cached tokens",
            ),
            compared_exact: all.declare(
                "kvatlas_epp_predictions_exact",
                "Requests whose cached tokens were predicted exactly",
            ),
            predicted_tokens: all.declare(
                "kvatlas_epp_predicted_cached_tokens",
                "Predicted cached tokens of the requests in kvatlas_epp_predictions_total",
            ),
            cached_tokens: all.declare(
                "kvatlas_epp_cached_tokens",
                "Reported cached tokens of the requests in kvatlas_epp_predictions_total",
            ),
            error_tokens: all.declare(
                "kvatlas_epp_prediction_error_tokens",
                "Sum of the absolute differences between predicted and reported cached tokens",
            ),
        }
    }

    pub(crate) fn compare(&self, predicted: u64, cached: u64) {
        self.compared.inc();
        if predicted == cached {
            self.compared_exact.inc();
        }

        self.predicted_tokens.inc_by(predicted);
        self.cached_tokens.inc_by(cached);
        self.error_tokens.inc_by(predicted.abs_diff(cached));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prediction_error_sums_absolute_differences() {
        let stats = PredictionStats::new(&mut Registry::default());

        for (predicted, cached) in [(10, 10), (0, 16), (48, 32)] {
            stats.compare(predicted, cached);
        }

        assert_eq!((stats.compared.get(), stats.compared_exact.get()), (3, 1));
        assert_eq!(
            (stats.predicted_tokens.get(), stats.cached_tokens.get()),
            (58, 58)
        );
        assert_eq!(stats.error_tokens.get(), 32);
    }
}
