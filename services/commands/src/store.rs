//! `kvatlas store init`, `join` and so on: commands to the nodes of the replicated store.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use common_server::config::host_port;
use indexer_store_raft::{
    AdminClient, AdminError, ClusterStatus, MemberStatus, NodeStatus, expired_lease,
};
use serde_json::{Value, json};
use services_config::{ConfigArgs, Role};

use crate::cli::{AdminArgs, StoreAction};
use crate::progress::ProgressLine;
use crate::table::{Table, or_dash};

pub(crate) async fn run(action: StoreAction, flags: Vec<(String, String)>) -> Result<ExitCode> {
    match action {
        StoreAction::Init { admin, node: nodes } => {
            ask(&admin, async |client| client.init(&nodes).await).await?;
            let nodes: Value = nodes
                .iter()
                .map(|(id, address)| node_json(*id, address))
                .collect();
            print_result(
                admin.json,
                &json!({ "nodes": nodes }),
                "the store was created",
            );
        }
        StoreAction::Join { admin, node } => {
            let (id, address) = node;
            ask(&admin, async |client| client.join(id, &address).await).await?;
            let text = format!("node {id} is a member; if it is a learner, promote it");
            print_result(admin.json, &node_json(id, &address), &text);
        }
        StoreAction::Update { admin, node } => {
            let (id, address) = node;
            ask(&admin, async |client| client.update(id, &address).await).await?;
            let text = format!("node {id} is reached at {address}");
            print_result(admin.json, &node_json(id, &address), &text);
        }
        StoreAction::Promote { admin, id } => {
            ask(&admin, async |client| client.promote(id).await).await?;
            let text = format!("node {id} votes");
            print_result(admin.json, &json!({ "node_id": id, "voter": true }), &text);
        }
        StoreAction::Remove { admin, id } => {
            ask(&admin, async |client| client.remove(id).await).await?;
            let text = format!("node {id} is removed; only `join` adds it again");
            print_result(
                admin.json,
                &json!({ "node_id": id, "removed": true }),
                &text,
            );
        }
        StoreAction::Transfer { admin, id } => transfer_leadership(&admin, id).await?,
        StoreAction::Verify {
            backup,
            source,
            json,
        } => verify(&backup, &source, flags, json).await?,
        StoreAction::Recover { from, source, json } => recover(&from, &source, flags, json).await?,
        StoreAction::Status { admin } => return status(&admin).await,
    }
    Ok(ExitCode::SUCCESS)
}

async fn transfer_leadership(admin: &AdminArgs, to: Option<u64>) -> Result<()> {
    let status = ask(admin, async |client| {
        client.transfer(to).await?;
        client.status().await
    })
    .await?;

    let leader = status
        .leader_id
        .context("the leader has stepped down, and no other is known yet")?;
    let text = format!("node {leader} leads");
    print_result(admin.json, &json!({ "leader_id": leader }), &text);
    Ok(())
}

async fn verify(
    backup: &Path,
    source: &ConfigArgs,
    flags: Vec<(String, String)>,
    as_json: bool,
) -> Result<()> {
    let config = services_config::load(source, flags, None)?;
    let settings = services_config::state_settings(&config.store.source());

    let progress = ProgressLine::of(format!("reading {}", backup.display()));
    let summary = indexer_store_raft::check_backup(backup, &settings).await?;
    drop(progress);

    let text = format!(
        "the backup is intact: revision {}, {} publishers, {} index entries",
        summary.revision, summary.publishers, summary.memberships
    );
    print_result(as_json, &serde_json::to_value(summary)?, &text);
    Ok(())
}

async fn recover(
    from: &Path,
    source: &ConfigArgs,
    flags: Vec<(String, String)>,
    as_json: bool,
) -> Result<()> {
    let config = services_config::load(source, flags, Some(Role::Store))?;
    let settings = services_config::raft_settings(&config)?;

    let progress = ProgressLine::of(format!("reading {}", from.display()));
    let recovered = indexer_store_raft::recover(from, &settings)
        .await
        .with_context(|| format!("--from {}", from.display()))?;
    drop(progress);

    let text = format!(
        "{} holds store {} with {} publishers; start the node there, then add nodes with empty \
         directories, by store.peers or by `join` and `promote`",
        settings.data.display(),
        recovered.cluster,
        recovered.publishers
    );
    let json = json!({
        "data": settings.data,
        "cluster": recovered.cluster,
        "publishers": recovered.publishers,
    });
    print_result(as_json, &json, &text);
    Ok(())
}

/// Exits with status 1 if the store takes no writes, or a node of another store answers for a member.
#[expect(clippy::print_stdout, reason = "the status is this command's output")]
async fn status(admin: &AdminArgs) -> Result<ExitCode> {
    let status = ask(admin, async |client| client.status().await).await?;
    if admin.json {
        println!("{}", serde_json::to_string(&status)?);
    } else {
        print!("{}", table(&status));
    }

    let has_foreign_node = status.nodes.iter().any(|member| status.is_foreign(member));
    if status.leader_id.is_none() || expired_lease(&status).is_some() || has_foreign_node {
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

#[expect(clippy::print_stdout, reason = "what was done is a command's output")]
fn print_result(as_json: bool, json: &Value, text: &str) {
    if as_json {
        println!("{json}");
    } else {
        println!("{text}");
    }
}

fn node_json(id: u64, address: &str) -> Value {
    json!({ "node_id": id, "address": address })
}

/// Tries the nodes in order until one is reachable.
async fn ask<T>(
    admin: &AdminArgs,
    request: impl AsyncFn(AdminClient) -> Result<T, AdminError>,
) -> Result<T> {
    let config = services_config::load(&admin.source, Vec::new(), None)?;
    let tls = services_config::store_client_tls(&config.store.tls)?;
    let addresses = if admin.at.is_empty() {
        &config.store.addresses
    } else {
        &admin.at
    };

    let mut last_error = None;
    for address in addresses.iter().flat_map(|text| host_port::split(text)) {
        let address = &host_port::plain(address);
        let _progress = ProgressLine::of(format!("asking node {address}"));
        match request(AdminClient::new(address, tls.clone())).await {
            Err(error @ AdminError::Unreachable { .. }) => last_error = Some(error),
            answered => return Ok(answered?),
        }
    }

    match last_error {
        Some(error) => Err(error).context(
            "the store does not answer, or does not admit this caller; check --at or \
             store.addresses, and try again if its leader has just failed",
        ),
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
        Some(leader) => match expired_lease(status) {
            Some(found) => format!("{leader}: {}; expected {}", found.seen, found.expected),
            None => leader.to_string(),
        },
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
        or_dash(node.map(NodeStatus::role_name)),
        votes.to_owned(),
        or_dash(node.map(|node| node.term)),
        or_dash(node.and_then(|node| node.applied)),
        or_dash(node.and_then(|node| node.revision)),
        or_dash(member.lag),
        or_dash(node.map(|node| node.log_bytes)),
        or_dash(node.map(|node| node.disk_bytes)),
        ready,
    ]
}
