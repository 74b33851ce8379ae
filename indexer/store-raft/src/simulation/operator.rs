//! An operator who gives commands through the nodes' admin service, one script at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::host::world;
use crate::admin::{AdminClient, AdminError};
use crate::types::NodeId;

/// An operator interrupts a command that takes longer.
const PATIENCE: Duration = Duration::from_secs(20);

/// How often a script repeats a command that fails, a second apart.
const TRIES: usize = 4;

#[derive(Debug, Clone)]
pub(super) enum Command {
    Join(NodeId, String),
    Promote(NodeId),
    Remove(NodeId),
    Transfer(NodeId),
}

/// Whether the commands so far have removed a node id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeRemovalStatus {
    Done,
    /// A command may or may not have taken effect.
    Unknown,
}

#[derive(Default)]
pub(super) struct Operator {
    script: Option<JoinHandle<()>>,
    /// Has no entry for an id that was never to be removed.
    pub(super) removals: Arc<Mutex<BTreeMap<NodeId, NodeRemovalStatus>>>,
}

impl Operator {
    pub(super) fn is_busy(&self) -> bool {
        let script = self.script.as_ref();
        script.is_some_and(|script| !script.is_finished())
    }

    /// Runs the commands in the background, up to the first that keeps failing.
    pub(super) fn begin(&mut self, nodes: Vec<(NodeId, String)>, script: Vec<Command>) {
        let removals = Arc::clone(&self.removals);
        self.script = Some(tokio::spawn(async move {
            'script: for command in script {
                for _ in 0..TRIES {
                    if Box::pin(give(&nodes, &command, &removals)).await {
                        continue 'script;
                    }
                    sleep(Duration::from_secs(1)).await;
                }
                return;
            }
        }));
    }
}

/// Gives a command at a random node that answers. Returns whether it succeeded.
async fn give(
    nodes: &[(NodeId, String)],
    command: &Command,
    removals: &Mutex<BTreeMap<NodeId, NodeRemovalStatus>>,
) -> bool {
    match command {
        Command::Remove(id) => {
            removals
                .lock()
                .entry(*id)
                .or_insert(NodeRemovalStatus::Unknown);
        }
        Command::Join(id, _) => {
            let mut removals = removals.lock();
            removals
                .entry(*id)
                .and_modify(|removal| *removal = NodeRemovalStatus::Unknown);
        }
        _ => {}
    }

    let asked = async {
        let first = world().draw(0..=nodes.len() as u64) as usize;
        for (_, address) in nodes.iter().cycle().skip(first).take(nodes.len()) {
            let client = AdminClient::new(address, None);
            let answer = match command {
                Command::Join(id, address) => client.join(*id, address).await,
                Command::Promote(id) => client.promote(*id).await,
                Command::Remove(id) => client.remove(*id).await,
                Command::Transfer(id) => client.transfer(Some(*id)).await,
            };
            if !matches!(answer, Err(AdminError::Unreachable { .. })) {
                return answer.map_err(|refusal| refusal.to_string());
            }
        }
        Err("no node answers".to_owned())
    };
    let answer = timeout(PATIENCE, asked).await;
    let answer = answer.unwrap_or_else(|_| Err("interrupted".to_owned()));

    let [done, failed] = match command {
        Command::Join(..) => ["join: done", "join: failed"],
        Command::Promote(_) => ["promote: done", "promote: failed"],
        Command::Remove(_) => ["remove: done", "remove: failed"],
        Command::Transfer(_) => ["transfer: done", "transfer: failed"],
    };
    match &answer {
        Ok(()) => world().record(done, format_args!("{command:?}")),
        Err(reason) => world().record(failed, format_args!("{command:?}: {reason}")),
    }
    if let (Command::Remove(id), Ok(())) = (command, &answer) {
        removals.lock().insert(*id, NodeRemovalStatus::Done);
    }
    answer.is_ok()
}
