//! The program `kvatlas`. It reads the command line, and then starts one of the `roles`, plays the
//! `demo`, or runs a command.

mod demo;
mod roles;

use std::process::ExitCode;
use std::sync::LazyLock;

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

fn main() -> ExitCode {
    exit_on_broken_pipe();
    demo::end_with_demo();
    let cli = Cli::read(LONG_VERSION.as_str());

    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => return failed(&error.into()),
    };
    let result = runtime.block_on(run(cli));
    result.unwrap_or_else(|error| failed(&error))
}

async fn run(Cli { command, flags }: Cli) -> anyhow::Result<ExitCode> {
    match command {
        Command::Standalone(args) => {
            roles::run(Role::Standalone, &args, flags, roles::standalone::start).await
        }
        Command::Gateway(args) => {
            roles::run(Role::Gateway, &args, flags, roles::gateway::start).await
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

#[expect(clippy::print_stderr, reason = "a failed command prints its error")]
fn failed(error: &anyhow::Error) -> ExitCode {
    eprintln!("kvatlas: {error:#}");
    ExitCode::from(2)
}
