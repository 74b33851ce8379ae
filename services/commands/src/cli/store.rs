//! `kvatlas store`: a node, and the commands that change which nodes there are.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use common_server::config::host_port::{self, is_host_port};
use services_config::ConfigArgs;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct StoreArgs {
    #[command(subcommand)]
    pub action: Option<StoreAction>,
    #[command(flatten)]
    pub source: ConfigArgs,
}

/// Where the store is asked, and how.
#[derive(Debug, Clone, Args)]
pub struct AdminArgs {
    /// The address of any store node. The command finds the leader through it.
    #[arg(long, env = "KVATLAS_STORE", value_name = "HOST:PORT")]
    pub(crate) at: Vec<String>,
    /// Only store.tls and store.addresses of it are read.
    #[command(flatten)]
    pub(crate) source: ConfigArgs,
    /// Print JSON instead of text.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub enum StoreAction {
    /// Create a new store from running nodes that have no data. Run this only once.
    Init {
        #[command(flatten)]
        admin: AdminArgs,
        /// An initial node of the store. May be repeated. Default: only the node that --at names.
        #[arg(long, value_name = "ID=HOST:PORT", value_parser = node)]
        node: Vec<(u64, String)>,
    },
    /// Add a running node without data as a learner (a non-voting member).
    ///
    /// A node that all nodes list in store.peers joins automatically, unless it was removed
    /// earlier.
    Join {
        #[command(flatten)]
        admin: AdminArgs,
        /// The node to add.
        #[arg(long, value_name = "ID=HOST:PORT", value_parser = node)]
        node: (u64, String),
    },
    /// Tell the store a node's new address.
    ///
    /// This is needed only if all nodes have changed their addresses and store.peers does not list
    /// the new ones.
    Update {
        #[command(flatten)]
        admin: AdminArgs,
        /// The node and its new address. --at must name a different node, which informs the others.
        #[arg(long, value_name = "ID=HOST:PORT", value_parser = node)]
        node: (u64, String),
    },
    /// Promote a learner to a voting member.
    Promote {
        #[command(flatten)]
        admin: AdminArgs,
        /// The node ID.
        id: u64,
    },
    /// Remove a node from the store.
    Remove {
        #[command(flatten)]
        admin: AdminArgs,
        /// The node ID.
        id: u64,
    },
    /// Transfer the leadership to another node.
    Transfer {
        #[command(flatten)]
        admin: AdminArgs,
        /// The ID of the new leader. Default: the voting member with the longest log.
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        id: Option<u64>,
    },
    /// Verify a backup and summarize its contents, without writing anything.
    Verify {
        /// The backup's file, or a directory. Of several backups there, the newest is verified.
        #[arg(value_name = "PATH")]
        backup: PathBuf,
        /// Only store.blocks of it is read.
        #[command(flatten)]
        source: ConfigArgs,
        /// Print JSON instead of text.
        #[arg(long)]
        json: bool,
    },
    /// Create a one-node store from a backup, a surviving node or an embedded store.
    ///
    /// Recover from a surviving node only if a majority of the nodes is permanently lost. --data
    /// names the new data directory, which must be empty.
    Recover {
        /// The backup, or the directory of the surviving node or the embedded store. It is not
        /// modified.
        #[arg(long, value_name = "PATH")]
        from: PathBuf,
        /// The node's settings, as it is started with; --data is the new folder.
        #[command(flatten)]
        source: ConfigArgs,
        /// Print JSON instead of text.
        #[arg(long)]
        json: bool,
    },
    /// Show the leader and the state of every node.
    Status {
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Parses `ID=HOST:PORT`.
fn node(text: &str) -> Result<(u64, String), String> {
    let error = || format!("{text:?}: want ID=HOST:PORT, such as 2=store-2:7400");
    let (id, address) = text.split_once('=').ok_or_else(error)?;
    let id: u64 = id.parse().map_err(|_| error())?;

    let address = host_port::plain(address);
    if id == 0 || !is_host_port(&address) {
        return Err(error());
    }
    Ok((id, address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_node_argument_parses_as_id_and_address() {
        let known = node("2=store-2:7400").unwrap();
        assert_eq!(known, (2, "store-2:7400".to_owned()));

        for text in [
            "store-2:7400",
            "x=a:1",
            "0=a:1",
            "2=",
            "2=a",
            "2=https://a:1",
        ] {
            let said = node(text).unwrap_err();
            assert!(said.contains("ID=HOST:PORT"), "{said}");
        }
    }
}
