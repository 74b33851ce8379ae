//! The roles of `kvatlas`, and the ports that each one listens on.

use std::net::SocketAddr;

/// What a `kvatlas` process is started as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Ingestor, store and scorer in one process.
    Standalone,
    /// A standalone that is given endpoints or manifests, and so also serves ext_proc.
    StandaloneWithPicker,
    /// A gateway with its own index.
    Gateway,
    /// A gateway that is given scorers.
    GatewayWithoutIndex,
    /// `kvatlas epp`.
    Picker,
    Ingestor,
    Scorer,
    /// A node of the Raft store.
    StoreNode,
}

/// What a port is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// Probes, metrics, the dashboard and operators' commands.
    Http,
    /// A scorer's gRPC API.
    Grpc,
    /// Engines connect here to publish KV events.
    Events,
    /// The port for clients of a gateway, of a store node, or of another program such as Redis.
    Listen,
    ExtProc,
    /// A picker's gRPC health checks.
    Health,
}

impl Role {
    pub(crate) fn subcommand(self) -> &'static str {
        match self {
            Self::Standalone | Self::StandaloneWithPicker => "standalone",
            Self::Gateway | Self::GatewayWithoutIndex => "gateway",
            Self::Picker => "epp",
            Self::Ingestor => "ingestor",
            Self::Scorer => "scorer",
            Self::StoreNode => "store",
        }
    }

    pub(crate) fn ports(self) -> &'static [Port] {
        use Port::{Events, ExtProc, Grpc, Health, Http, Listen};

        match self {
            Self::Standalone => &[Http, Grpc, Events],
            Self::StandaloneWithPicker => &[Http, Grpc, Events, ExtProc, Health],
            Self::Gateway => &[Http, Grpc, Events, Listen],
            Self::GatewayWithoutIndex | Self::StoreNode => &[Http, Listen],
            Self::Picker => &[Http, ExtProc, Health],
            Self::Ingestor => &[Http, Events],
            Self::Scorer => &[Http, Grpc],
        }
    }
}

impl Port {
    /// The argument that makes `kvatlas` listen at this address.
    pub(crate) fn flag(self, address: SocketAddr) -> String {
        match self {
            Self::Http => format!("--http={address}"),
            Self::Grpc => format!("--grpc={address}"),
            Self::Events => format!("--bind=tcp://{address}"),
            Self::Listen => format!("--listen={address}"),
            Self::ExtProc => format!("--ext-proc={address}"),
            Self::Health => format!("--health={address}"),
        }
    }
}
