//! Reads a peer's sample from its scorers, with the authority and the token of that peer.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use common_live::{OwnOrPeerCluster, ScorerAddresses, ScorerChannel};
use common_server::access::TokenFile;
use common_server::finding::with_causes;
use common_server::tls::{ClientTlsPaths, TlsSettingNames};
use proto_api::v1::index_client::IndexClient;
use proto_api::v1::{KeySample, SampleKeysRequest};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::source::{CHECK_NETWORK, SampleFailure, SampleSource};
use crate::peers::key_sample::KEYS_MAX;
use crate::settings::PeerScorerSettings;

/// The keys of the largest sample, and as much again for its key spaces.
const SAMPLE_BYTES_MAX: usize = 2 * KEYS_MAX * size_of::<u32>();

const HANDSHAKE_INTERVAL: Duration = Duration::from_secs(60);

/// Far less than the time after which a peer is lost, because the next read waits.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

const TLS_SETTINGS: TlsSettingNames = TlsSettingNames {
    tls: "https:// in scorer.peers[].urls",
    authority: "scorer.peers[].ca",
    certificate: "a client certificate",
};

pub struct ScorerSampleSource {
    peer: PeerScorerSettings,
    addresses: Arc<ScorerAddresses>,
    /// The scorer that answered last.
    connection: Option<(Arc<ScorerChannel>, Channel)>,
    /// Each connection goes to the next address.
    connections: usize,
    next_handshake: Instant,
    _stops_lookups: DropGuard,
}

impl ScorerSampleSource {
    /// Use within a Tokio runtime.
    pub fn new(peer: PeerScorerSettings) -> Self {
        // The peer would reject this cluster's certificate, and must not get its token.
        let tls = ClientTlsPaths {
            authority: peer.ca.clone(),
            identity: None,
        };
        let token = peer
            .token_file
            .clone()
            .map(|path| TokenFile::new("scorer.peers[].token_file", path));
        let cluster = OwnOrPeerCluster::Peer {
            server_name: peer.server_name.clone(),
        };

        let stop = CancellationToken::new();
        Self {
            addresses: ScorerAddresses::follow_in(cluster, &peer.urls, tls, token, stop.clone()),
            peer,
            connection: None,
            connections: 0,
            next_handshake: Instant::now() + HANDSHAKE_INTERVAL,
            _stops_lookups: stop.drop_guard(),
        }
    }

    /// The last connection while the peer has its address, or else a new one.
    fn take_connection(&mut self) -> Option<(Arc<ScorerChannel>, Channel)> {
        let scorers = self.addresses.channels();
        if let Some((last, channel)) = self.connection.take()
            && scorers.iter().any(|scorer| scorer.address == last.address)
        {
            return Some((last, channel));
        }

        let scorer = &scorers[self.connections.checked_rem(scorers.len())?];
        self.connections += 1;
        Some((Arc::clone(scorer), scorer.new_connection()))
    }

    /// An open connection outlives a certificate that this cluster cannot verify, so a forgotten CA
    /// would show only at some later restart. The check has a connection of its own: behind a load
    /// balancer, reading on a new one could reach another scorer, which sends the whole sample.
    async fn check_handshake(&mut self, scorer: &ScorerChannel) -> Result<(), SampleFailure> {
        if !scorer.is_encrypted || Instant::now() < self.next_handshake {
            return Ok(());
        }
        self.next_handshake = Instant::now() + HANDSHAKE_INTERVAL;

        let mut client = HealthClient::new(scorer.new_connection());
        let call = client.check(HealthCheckRequest::default());
        let Ok(Err(status)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, call).await else {
            return Ok(());
        };

        // Other failures may pass, and are no reason to give up a connection that works.
        if error_text(&status).contains("invalid peer certificate") {
            return Err(explain(&status, scorer.is_encrypted));
        }
        Ok(())
    }

    /// A sample under the wrong name would send requests to the wrong cluster. A cluster without a
    /// name of its own may be listed under any.
    fn check_cluster(&self, cluster: &str) -> Result<(), SampleFailure> {
        let name = self.peer.name.as_str();
        if [name, "default", ""].contains(&cluster) {
            return Ok(());
        }

        Err(SampleFailure::new(
            format!("the scorer there is of the cluster {cluster:.64}, not of {name}"),
            "correct the peer's URL, or give the peer the name of its own setting `cluster`",
        ))
    }
}

impl SampleSource for ScorerSampleSource {
    fn location(&self) -> String {
        self.peer.urls.join(", ")
    }

    async fn read_after(
        &mut self,
        position: u64,
        timeout: Duration,
    ) -> Result<KeySample, SampleFailure> {
        let Some((scorer, channel)) = self.take_connection() else {
            return Err(SampleFailure::new(
                "its host name has no address",
                CHECK_NETWORK,
            ));
        };
        self.check_handshake(&scorer).await?;

        let mut client =
            IndexClient::new(channel.clone()).max_decoding_message_size(SAMPLE_BYTES_MAX);
        let request = scorer.request(SampleKeysRequest {
            after: position,
            dense: true,
        });
        let sample = tokio::time::timeout(timeout, client.sample_keys(request))
            .await
            .map_err(|_| SampleFailure::silence())?
            .map_err(|status| explain(&status, scorer.is_encrypted))?
            .into_inner();

        self.check_cluster(&sample.cluster)?;
        self.connection = Some((scorer, channel));
        Ok(sample)
    }
}

fn error_text(status: &Status) -> String {
    status
        .source()
        .map_or_else(|| status.message().to_owned(), with_causes)
}

fn explain(status: &Status, is_encrypted: bool) -> SampleFailure {
    let seen = error_text(status);

    let advice = if matches!(
        status.code(),
        Code::Unauthenticated | Code::PermissionDenied
    ) {
        "put a token into scorer.peers[].token_file that the peer's access.clients lists with the \
         permission `sample`. A peer without that list needs this host in its access.networks.api"
            .to_owned()
    } else if status.code() == Code::Unimplemented || seen.contains("NoApplicationProtocol") {
        "name the gRPC port of the peer's scorers, 50051 by default; a gateway belongs in epp.peers"
            .to_owned()
    } else if seen.contains("not valid for name") {
        "set scorer.peers[].server_name to a name in the peer's certificate".to_owned()
    } else if seen.contains("PEM form") {
        "put the peer's certificate authority into the file of scorer.peers[].ca".to_owned()
    } else {
        let of_tls = TLS_SETTINGS.advice(&seen, is_encrypted);
        // No certificate is sent, so a hang-up is rather that of a load balancer without scorers.
        of_tls
            .filter(|advice| !advice.ends_with(TLS_SETTINGS.certificate))
            .unwrap_or_else(|| CHECK_NETWORK.to_owned())
    };
    SampleFailure::new(seen, advice)
}
