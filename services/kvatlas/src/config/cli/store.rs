//! `kvatlas store`: a node, and the commands that change which nodes there are.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use common_server::config::host_port::{self, is_host_port};

use super::ConfigArgs;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct StoreArgs {
    #[command(subcommand)]
    pub(crate) action: Option<StoreAction>,
    #[command(flatten)]
    pub(crate) source: ConfigArgs,
}

/// Where the store is asked, and how.
#[derive(Debug, Clone, Args)]
pub(crate) struct AdminArgs {
    /// A node of the store. It may be any: the leader is found through it.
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
pub(crate) enum StoreAction {
    /// Make a new store of nodes that have no data. Once, and never again.
    Init {
        #[command(flatten)]
        admin: AdminArgs,
        /// A node of the first cluster; default: only the one that is asked. May be
        /// repeated.
        #[arg(long, value_name = "ID=HOST:PORT", value_parser = node)]
        node: Vec<(u64, String)>,
    },
    /// Add a running node without data as a learner: it gets everything, and has
    /// no vote yet. A node that store.peers of all nodes name needs this only after
    /// it was removed.
    Join {
        #[command(flatten)]
        admin: AdminArgs,
        /// The node to add.
        #[arg(long, value_name = "ID=HOST:PORT", value_parser = node)]
        node: (u64, String),
    },
    /// Say where a node is reached now. Only needed if no node is where the others
    /// look for it, and store.peers does not have the new addresses.
    Update {
        #[command(flatten)]
        admin: AdminArgs,
        /// The node that has moved. `--at` names another one, which tells the rest.
        #[arg(long, value_name = "ID=HOST:PORT", value_parser = node)]
        node: (u64, String),
    },
    /// Give a learner a vote.
    Promote {
        #[command(flatten)]
        admin: AdminArgs,
        /// Its number.
        id: u64,
    },
    /// Take a node out of the store.
    Remove {
        #[command(flatten)]
        admin: AdminArgs,
        /// Its number.
        id: u64,
    },
    /// Move the leadership to another node.
    Transfer {
        #[command(flatten)]
        admin: AdminArgs,
        /// Its number; default: the voter with the longest log.
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        id: Option<u64>,
    },
    /// Read a backup to its end, and say what it holds. Writes nothing.
    Verify {
        /// The folder with the backup. Of several, the newest is read.
        #[arg(value_name = "DIR")]
        backup: PathBuf,
        /// Only store.blocks of it is read.
        #[command(flatten)]
        source: ConfigArgs,
        /// Print JSON instead of text.
        #[arg(long)]
        json: bool,
    },
    /// Make a new store of one node, in an empty folder, from what is there: one node when a
    /// majority is lost for good, a standalone, or a backup.
    Recover {
        /// The folder of the node that is left, of the standalone or of the backup. It stays as
        /// it is.
        #[arg(long, value_name = "DIR")]
        from: PathBuf,
        /// The node's settings, as it is started with; --data is the new folder.
        #[command(flatten)]
        source: ConfigArgs,
        /// Print JSON instead of text.
        #[arg(long)]
        json: bool,
    },
    /// Say who leads, and where every node stands.
    Status {
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Parses `ID=HOST:PORT`.
fn node(text: &str) -> Result<(u64, String), String> {
    let mistake = || format!("{text:?}: want ID=HOST:PORT, such as 2=store-2:7400");
    let (id, address) = text.split_once('=').ok_or_else(mistake)?;
    let id: u64 = id.parse().map_err(|_| mistake())?;

    let address = host_port::plain(address);
    if id == 0 || !is_host_port(&address) {
        return Err(mistake());
    }
    Ok((id, address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_its_number_and_its_address() {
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
