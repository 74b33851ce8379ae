//! The store that a call is meant for. A node of another store refuses the call.

use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// Adds a store's cluster id to calls. The default adds none, and every store accepts such a call.
#[derive(Debug, Clone, Default)]
pub struct ExpectedStore(Option<AsciiMetadataValue>);

impl ExpectedStore {
    /// The metadata key, in requests and in responses.
    pub const KEY: &str = "kvatlas-store";

    #[must_use]
    pub fn new(cluster: Option<&str>) -> Self {
        Self(cluster.and_then(|cluster| cluster.parse().ok()))
    }

    /// The store that has sent a response with this metadata.
    #[must_use]
    pub fn from_response(metadata: &MetadataMap) -> Self {
        Self(metadata.get(Self::KEY).cloned())
    }
}

impl Interceptor for ExpectedStore {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(cluster) = &self.0 {
            request.metadata_mut().insert(Self::KEY, cluster.clone());
        }
        Ok(request)
    }
}
