//! The program `kvatlas`. It reads the command line, and then starts one of the `roles`, plays the
//! `demo`, or runs a command.

mod demo;
mod roles;

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::{LazyLock, mpsc};
use std::time::Duration;

use services_commands::{Cli, Command, StoreArgs, run_client_command, run_store_action};
use services_config::Role;

/// The system allocator retains memory that one thread frees for another. Under churn, the process
/// then grows although its data does not.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// With the commit and the formats of stored data, which decide whether a downgrade is possible.
static LONG_VERSION: LazyLock<String> = LazyLock::new(|| {
    format!(
        "{} ({}; stored formats: standalone {}, Raft {}, Redis {})",
        env!("CARGO_PKG_VERSION"),
        env!("KVATLAS_COMMIT"),
        indexer_store::FORMAT,
        indexer_store_raft::disk::FORMAT,
        indexer_store_redis::FORMAT,
    )
});

/// How long the exit waits for blocking work, which a file that hangs would never end.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

fn main() -> ExitCode {
    exit_on_broken_pipe();
    demo::end_with_demo();
    let cli = Cli::read(LONG_VERSION.as_str());

    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => return failed(&error.into()),
    };
    let result = runtime.block_on(run(cli));
    runtime.shutdown_timeout(EXIT_TIMEOUT);
    common_server::telemetry::flush_log();
    result.unwrap_or_else(|error| failed(&error))
}

async fn run(Cli { command, flags }: Cli) -> anyhow::Result<ExitCode> {
    match command {
        Command::Standalone(args) => {
            roles::run(Role::Standalone, &args, flags, roles::standalone::start).await
        }
        Command::Gateway(args) => {
            roles::run(Role::Gateway, &args, flags, roles::start_gateway).await
        }
        Command::Ingestor(args) => {
            roles::run(Role::Ingestor, &args, flags, roles::ingestor::start).await
        }
        Command::Scorer(args) => roles::run(Role::Scorer, &args, flags, roles::scorer::start).await,
        Command::Epp(args) => roles::run(Role::Epp, &args, flags, roles::epp::start).await,
        Command::Store(StoreArgs { action, source }) => match action {
            None => roles::run(Role::Store, &source, flags, roles::store::start).await,
            Some(action) => run_store_action(action, flags.settings).await,
        },
        Command::Demo(args) => {
            Box::pin(demo::run(&args)).await?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Client(command) => run_client_command(command).await,
    }
}

/// Exits successfully if a reader such as `head` closes standard output.
fn exit_on_broken_pipe() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.payload().downcast_ref::<String>();
        if text.is_some_and(|text| text.starts_with("failed printing to stdout: Broken pipe")) {
            std::process::exit(0);
        }
        default_hook(panic);
    }));
}

/// Prints the error from a thread of its own, so that a log that nobody reads cannot prevent the exit.
fn failed(error: &anyhow::Error) -> ExitCode {
    const PRINT_TIMEOUT: Duration = Duration::from_secs(5);

    let line = format!("kvatlas: {error:#}\n");
    let (printed, result) = mpsc::sync_channel(1);
    std::thread::spawn(move || printed.send(io::stderr().write_all(line.as_bytes())));

    result.recv_timeout(PRINT_TIMEOUT).ok();
    ExitCode::from(2)
}
