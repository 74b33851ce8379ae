//! `kvatlas store init`, `join` and so on: commands to the nodes of the replicated store.

use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use common_server::config::host_port;
use indexer_store_raft::{AdminClient, AdminError, ClusterStatus, MemberStatus, NodeStatus};
use serde_json::{Value, json};

use crate::commands::progress::Progress;
use crate::commands::table::Table;
use crate::config::cli::{AdminArgs, StoreAction};
use crate::config::wiring::stores;
use crate::config::{self, Role};

#[expect(clippy::print_stdout, reason = "what was done is a command's output")]
pub(crate) async fn run(action: StoreAction, flags: Vec<(String, String)>) -> Result<ExitCode> {
    let (as_json, done, text) = match action {
        StoreAction::Init { admin, node } => {
            ask(&admin, async |client| client.init(&node).await).await?;
            let nodes = node.iter().map(|(id, address)| node_json(*id, address));
            let done = json!({ "nodes": nodes.collect::<Value>() });
            (admin.json, done, "the store is made\n".to_owned())
        }
        StoreAction::Join { admin, node } => {
            let (id, address) = node;
            ask(&admin, async |client| client.join(id, &address).await).await?;
            let text = format!("node {id} is a member; if it is a learner, promote it\n");
            (admin.json, node_json(id, &address), text)
        }
        StoreAction::Update { admin, node } => {
            let (id, address) = node;
            ask(&admin, async |client| client.update(id, &address).await).await?;
            let text = format!("node {id} is reached at {address}\n");
            (admin.json, node_json(id, &address), text)
        }
        StoreAction::Promote { admin, id } => {
            ask(&admin, async |client| client.promote(id).await).await?;
            let done = json!({ "node_id": id, "voter": true });
            (admin.json, done, format!("node {id} votes\n"))
        }
        StoreAction::Remove { admin, id } => {
            ask(&admin, async |client| client.remove(id).await).await?;
            let text = format!("node {id} is removed; only `join` adds it again\n");
            (admin.json, json!({ "node_id": id, "removed": true }), text)
        }
        StoreAction::Transfer { admin, id } => {
            let status = ask(&admin, async |client| {
                client.transfer(id).await?;
                client.status().await
            });
            let leader = status.await?.leader_id;
            let leader =
                leader.context("the leader has stepped down, and no other is known yet")?;
            let text = format!("node {leader} leads\n");
            (admin.json, json!({ "leader_id": leader }), text)
        }
        StoreAction::Verify {
            backup,
            source,
            json,
        } => {
            let history = stores::history(&config::load(&source, flags, None)?.store.source());
            let progress = Progress::of(format!("reading {}", backup.display()));
            let held = indexer_store_raft::check_backup(&backup, &history).await?;
            drop(progress);
            let text = format!(
                "the backup is whole: revision {}, {} publishers, {} memberships\n",
                held.revision, held.publishers, held.memberships
            );
            (json, serde_json::to_value(held)?, text)
        }
        StoreAction::Recover { from, source, json } => {
            let config = config::load(&source, flags, Some(Role::Store))?;
            let settings = stores::raft(&config)?;
            let progress = Progress::of(format!("reading {}", from.display()));
            let recovered = Box::pin(indexer_store_raft::recover(&from, &settings)).await;
            drop(progress);
            let recovered = recovered.with_context(|| format!("--from {}", from.display()))?;
            let text = format!(
                "{} holds store {} with {} publishers; start the node there, then add nodes with \
                 empty folders, by store.peers or by `join` and `promote`\n",
                settings.data.display(),
                recovered.cluster,
                recovered.publishers
            );
            let done = json!({
                "data": settings.data, "cluster": recovered.cluster,
                "publishers": recovered.publishers,
            });
            (json, done, text)
        }
        StoreAction::Status { admin } => {
            let status = ask(&admin, async |client| client.status().await).await?;
            match admin.json {
                true => println!("{}", serde_json::to_string(&status)?),
                false => print!("{}", table(&status)),
            }
            let mixed = status.nodes.iter().any(|member| status.is_foreign(member));
            return Ok(match status.leader_id.is_some() && !mixed {
                true => ExitCode::SUCCESS,
                false => ExitCode::FAILURE,
            });
        }
    };
    match as_json {
        true => println!("{done}"),
        false => print!("{text}"),
    }
    Ok(ExitCode::SUCCESS)
}

fn node_json(id: u64, address: &str) -> Value {
    json!({ "node_id": id, "address": address })
}

/// Tries the nodes in order until one is reachable.
async fn ask<T>(
    admin: &AdminArgs,
    request: impl AsyncFn(AdminClient) -> Result<T, AdminError>,
) -> Result<T> {
    let config = config::load(&admin.source, Vec::new(), None)?;
    let addresses = match admin.at.is_empty() {
        false => &admin.at,
        true => &config.store.addresses,
    };
    let tls = stores::client_tls(&config.store.tls)?;
    let mut last = None;
    for address in addresses.iter().flat_map(|text| host_port::split(text)) {
        let address = &host_port::plain(address);
        let _progress = Progress::of(format!("asking node {address}"));
        match request(AdminClient::new(address, tls.clone())).await {
            Err(error @ AdminError::Unreachable { .. }) => last = Some(error),
            answered => return Ok(answered?),
        }
    }
    match last {
        Some(error) => Err(error).context("no node answers; is --at right?"),
        None => bail!("which store? give --at HOST:PORT of one of its nodes"),
    }
}

fn table(status: &ClusterStatus) -> String {
    let mut table = Table::new([
        "node", "address", "role", "votes", "term", "applied", "revision", "lag", "log", "disk",
        "ready",
    ]);
    for member in &status.nodes {
        table.row(row(status, member));
    }
    let cluster = status.cluster.as_deref().unwrap_or("none");
    let leader = match status.leader_id {
        Some(leader) => leader.to_string(),
        None if status.nodes.is_empty() => {
            "none: this node knows no store. Ask another node. With store.bootstrap the nodes \
             make one as soon as all answer; without, `kvatlas store init` does"
                .to_owned()
        }
        None => "none: no majority of the nodes answers, so nothing is appended".to_owned(),
    };
    let joint = status.joint.as_ref().map_or_else(String::new, |joint| {
        format!(
            "the voters are changing from {:?} to {:?}; a majority of both must answer\n",
            joint.old_voters, joint.new_voters
        )
    });
    format!(
        "cluster {cluster}, leader {leader}\n{joint}{}",
        table.render()
    )
}

fn row(status: &ClusterStatus, member: &MemberStatus) -> [String; 11] {
    let number =
        |value: Option<u64>| value.map_or_else(|| "-".to_owned(), |value| value.to_string());
    let node = member.node.as_ref();
    let votes = if member.voter { "yes" } else { "no" };
    let ready = match (node, &member.unreachable) {
        _ if status.is_foreign(member) => "a node of another store is there".to_owned(),
        (Some(node), _) if node.ready => "yes".to_owned(),
        (Some(node), _) => node.reason.clone(),
        (None, seen) => seen.clone().unwrap_or_else(|| "unreachable".to_owned()),
    };
    [
        member.node_id.to_string(),
        member.address.clone(),
        node.map_or_else(|| "-".to_owned(), NodeStatus::role_name),
        votes.to_owned(),
        number(node.map(|node| node.term)),
        number(node.and_then(|node| node.applied)),
        number(node.and_then(|node| node.revision)),
        number(member.lag),
        number(node.map(|node| node.log_bytes)),
        number(node.map(|node| node.disk_bytes)),
        ready,
    ]
}
