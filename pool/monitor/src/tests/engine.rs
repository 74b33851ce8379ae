//! What the tests with a scripted engine share.

use std::time::Duration;

/// Waits until something holds.
pub(super) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..12_000 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("two minutes have passed without this: {what}");
}

/// What a vLLM engine of today says.
pub(super) fn vllm(waiting: u32, running: u32, kv_usage: f64) -> String {
    format!(
        "# HELP vllm:num_requests_running Number of requests in model execution batches.\n\
         # TYPE vllm:num_requests_running gauge\n\
         vllm:num_requests_running{{engine=\"0\",model_name=\"m\"}} {running}.0\n\
         # TYPE vllm:num_requests_waiting gauge\n\
         vllm:num_requests_waiting{{engine=\"0\",model_name=\"m\"}} {waiting}.0\n\
         # TYPE vllm:kv_cache_usage_perc gauge\n\
         vllm:kv_cache_usage_perc{{engine=\"0\",model_name=\"m\"}} {kv_usage}\n\
         vllm:cache_config_info{{block_size=\"64\",cache_dtype=\"auto\",engine=\"0\",\
         num_gpu_blocks=\"4802\",num_gpu_blocks_override=\"None\"}} 1.0\n"
    )
}
