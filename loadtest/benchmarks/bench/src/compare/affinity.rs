//! Keeps a comparison on one core.
//!
//! The cores of a virtual machine differ in speed from second to second, and a process tends to
//! stay on its core. Alternating slices cancel that noise only if both processes share a core.

use anyhow::{Context as _, Result};
use loadtest_testbed::until_interrupted;

/// Runs the load generator on this thread.
pub(crate) fn block_on<T>(all_cores: bool, work: impl Future<Output = Result<T>>) -> Result<T> {
    if !all_cores {
        pin_to_current_core().context("cannot pin the comparison to one core")?;
    }

    // With more threads, the load generator would take cores from the measured processes.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build()?;
    runtime.block_on(until_interrupted(work))
}

/// Also applies to the threads and processes that the calling thread starts afterwards.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "the standard library cannot set CPU affinity")]
fn pin_to_current_core() -> Result<()> {
    // SAFETY: zeros are the empty set, and the kernel reads only the given size of that set.
    let status = unsafe {
        let mut cores: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(usize::try_from(libc::sched_getcpu())?, &mut cores);
        libc::sched_setaffinity(0, size_of_val(&cores), &raw const cores)
    };

    anyhow::ensure!(status == 0, std::io::Error::last_os_error());
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn pin_to_current_core() -> Result<()> {
    anyhow::bail!("CPU affinity can be set only on Linux")
}
