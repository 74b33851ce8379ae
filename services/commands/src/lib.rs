//! The command line, and the commands that run once and exit.

mod addresses;
mod cli;
mod client;
mod config;
mod doctor;
mod endpoints;
mod engine_names;
mod find_process;
mod forget;
mod pool;
mod pre_stop;
mod progress;
mod report;
mod run;
mod score;
mod store;
mod table;
mod why;

pub use cli::{
    Cli, ClientCommand, Command, ConnectionArgs, DemoArgs, ParsedRoleFlags, StoreAction, StoreArgs,
};
pub use client::{AuthorizedChannel, index_client, list_endpoints, scorer_client, status_error};
pub use progress::ProgressLine;
pub use run::{run_client_command, run_store_action};
pub use table::Table;
