//! gRPC connections to servers, with or without TLS.

use std::fs;
use std::net::SocketAddr;

use anyhow::Result;
use tonic::metadata::MetadataValue;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Request, Status};

use crate::certificates::Certificates;
use crate::credentials::{AUTHORIZATION, Credentials};
use crate::wait::LIMIT;

type Interceptor = fn(Request<()>) -> Result<Request<()>, Status>;

/// A channel that sends the token if there are credentials.
pub type GrpcChannel = InterceptedService<Channel, Interceptor>;

/// Connects to a scorer. With credentials, the client uses TLS and is known by its token.
pub async fn connect(
    address: SocketAddr,
    credentials: Option<&Credentials>,
) -> Result<GrpcChannel> {
    let (tls, interceptor): (_, Interceptor) = match credentials {
        Some(credentials) => (Some(trusting(&credentials.certificates)?), with_token),
        None => (None, Ok),
    };

    let channel = endpoint(address, tls)?.timeout(LIMIT).connect().await?;
    Ok(InterceptedService::new(channel, interceptor))
}

/// A store node's port, under mutual TLS if there are certificates.
pub fn store_endpoint(
    address: SocketAddr,
    certificates: Option<&Certificates>,
) -> Result<Endpoint> {
    let Some(certificates) = certificates else {
        return endpoint(address, None);
    };

    let certificate = fs::read(certificates.certificate(Certificates::NODE))?;
    let key = fs::read(certificates.key(Certificates::NODE))?;
    let tls = trusting(certificates)?.identity(Identity::from_pem(certificate, key));
    endpoint(address, Some(tls))
}

fn endpoint(address: SocketAddr, tls: Option<ClientTlsConfig>) -> Result<Endpoint> {
    Ok(match tls {
        Some(tls) => Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?,
        None => Endpoint::from_shared(format!("http://{address}"))?,
    })
}

fn trusting(certificates: &Certificates) -> Result<ClientTlsConfig> {
    let authorities = Certificate::from_pem(fs::read(certificates.ca())?);
    Ok(ClientTlsConfig::new().ca_certificate(authorities))
}

fn with_token(mut request: Request<()>) -> Result<Request<()>, Status> {
    let token = MetadataValue::from_static(AUTHORIZATION);
    request.metadata_mut().insert("authorization", token);
    Ok(request)
}
