//! The commands' entry points. Their futures are boxed, so that this crate compiles them and not its caller.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use futures::future::LocalBoxFuture;

use crate::cli::{Cli, ClientCommand, StoreAction};
use crate::{
    config, doctor, endpoints, find_process, forget, pool, pre_stop, report, score, store, why,
};

pub fn run_client_command(mut command: ClientCommand) -> LocalBoxFuture<'static, Result<ExitCode>> {
    Box::pin(async move {
        find_process::fill_in_address(&mut command).await?;

        let succeeded = |()| ExitCode::SUCCESS;
        match command {
            ClientCommand::Config { action } => config::run(&action).await,
            ClientCommand::Completion { shell } => Ok(Cli::print_completion(shell)),
            ClientCommand::Why(args) => why::run(args).await,
            ClientCommand::Report(args) => report::run(args).await.map(succeeded),
            ClientCommand::Forget(args) => forget::run(args).await,
            ClientCommand::Doctor(args) => doctor::run(args).await,
            ClientCommand::Score(args) => score::run(args).await.map(succeeded),
            ClientCommand::Endpoints(args) => endpoints::run(args).await.map(succeeded),
            ClientCommand::Pool(args) => pool::run(args).await,
            ClientCommand::FillSecret { name, seed } => {
                let filled = pool_discovery::fill_secret(name, seed).await;
                filled.map(succeeded).map_err(anyhow::Error::msg)
            }
            ClientCommand::Sleep { seconds } => {
                pre_stop::run(Duration::from_secs(seconds)).await;
                Ok(ExitCode::SUCCESS)
            }
        }
    })
}

/// `flags` are the settings that the command's flags stand for.
pub fn run_store_action(
    action: StoreAction,
    flags: Vec<(String, String)>,
) -> LocalBoxFuture<'static, Result<ExitCode>> {
    Box::pin(store::run(action, flags))
}
