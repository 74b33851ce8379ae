//! `loadtest-bench`: every benchmark and the gateway suite, one subcommand each.

fn main() -> anyhow::Result<std::process::ExitCode> {
    loadtest_bench::run()
}
