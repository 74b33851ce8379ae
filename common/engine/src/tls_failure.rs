//! Why TLS, or the lack of it, keeps requests from an engine.

use std::io;

use rustls::{CertificateError, Error};

/// The engine chooses the names in its certificate, and there may be thousands.
const DETAIL_CHARS_MAX: usize = 300;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsFailureKind {
    /// The URL has `http`, and the port speaks TLS.
    Required,
    /// The URL has `https`, and the port does not speak TLS.
    Absent,
    UnknownAuthority,
    WrongName,
    /// Or not yet valid.
    Expired,
    /// Any other failure of the handshake.
    Handshake,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFailure {
    pub fault: TlsFailureKind,
    /// The library's text, where it says more than `fault`.
    pub detail: Option<String>,
}

impl TlsFailure {
    /// From the error of a connection to an `https` URL. `None` if TLS is not the reason.
    #[must_use]
    pub fn of_https(error: &io::Error) -> Option<Self> {
        let error = error.get_ref()?.downcast_ref::<Error>()?;
        let fault = match error {
            Error::InvalidMessage(_) => TlsFailureKind::Absent,
            Error::InvalidCertificate(error) => certificate_fault(error),
            _ => TlsFailureKind::Handshake,
        };

        let has_detail = matches!(fault, TlsFailureKind::WrongName | TlsFailureKind::Handshake);
        let detail = has_detail.then(|| error.to_string().chars().take(DETAIL_CHARS_MAX).collect());
        Some(Self { fault, detail })
    }

    /// From the error of a handshake that trusts nobody, at the port of an `http` URL.
    pub(crate) fn of_http(error: &io::Error) -> Option<Self> {
        let speaks_tls = Self::of_https(error)?.fault != TlsFailureKind::Absent;
        speaks_tls.then_some(Self {
            fault: TlsFailureKind::Required,
            detail: None,
        })
    }
}

fn certificate_fault(error: &CertificateError) -> TlsFailureKind {
    match error {
        // Another authority with the same name gives a bad signature.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            TlsFailureKind::UnknownAuthority
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            TlsFailureKind::WrongName
        }
        CertificateError::Expired
        | CertificateError::ExpiredContext { .. }
        | CertificateError::NotValidYet
        | CertificateError::NotValidYetContext { .. } => TlsFailureKind::Expired,
        _ => TlsFailureKind::Handshake,
    }
}
