//! The program `kvatlas`. It reads the command line and the configuration, and then either runs one
//! of the `commands` or starts one of the `roles`.

mod cluster;
mod commands;
mod compat;
mod config;
mod dashboard;
mod findings;
mod roles;

use std::process::ExitCode;

use crate::config::Role;
use crate::config::cli::{Cli, Command, StoreArgs};

/// The system allocator retains memory that one thread frees for another. Under churn, the process
/// then grows although its data does not.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    exit_on_broken_pipe();
    let cli = Cli::read();

    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => return failed(&error.into()),
    };
    let result = runtime.block_on(run(cli));
    result.unwrap_or_else(|error| failed(&error))
}

async fn run(Cli { command, flags }: Cli) -> anyhow::Result<ExitCode> {
    let succeeded = |()| ExitCode::SUCCESS;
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
            None => roles::store::run(&source, flags).await,
            Some(action) => commands::store::run(action, flags.settings).await,
        },
        Command::Config { action } => commands::config::run(&action).await,
        Command::Completion { shell } => Ok(Cli::print_completion(shell)),
        Command::Why(args) => commands::why::run(args).await,
        Command::Report(args) => commands::report::run(args).await.map(succeeded),
        Command::Forget(args) => commands::forget::run(args).await,
        Command::Doctor(args) => commands::doctor::run(args).await,
        Command::Demo(args) => Box::pin(commands::demo::run(&args)).await.map(succeeded),
        Command::Score(args) => commands::score::run(args).await.map(succeeded),
        Command::Endpoints(args) => commands::endpoints::run(args).await.map(succeeded),
        Command::Pool(args) => commands::pool::run(args).await,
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
