//! Advice for connections that fail because of TLS. It matches on error texts, because the
//! transports offer nothing else.

/// The names of the caller's TLS settings, as the advice quotes them.
#[derive(Clone, Copy, Debug)]
pub struct TlsSettingNames {
    /// The setting that turns TLS on.
    pub tls: &'static str,
    /// The setting for the authority that issues server certificates.
    pub authority: &'static str,
    /// The setting for the client certificate.
    pub certificate: &'static str,
}

/// Error texts that occur when only one end uses TLS, or when the server rejects the client
/// certificate.
const DISCONNECT_ERRORS: [&str; 9] = [
    "h2 protocol error",
    "http2 error",
    "frame with invalid size",
    "broken pipe",
    "connection reset",
    "connection closed",
    "operation was canceled",
    "peer disconnected",
    "http parse fail",
];

/// Alerts with which a server rejects the client certificate.
const REJECTION_ALERTS: [&str; 4] = [
    "alert: unknownca",
    "alert: badcert",
    "alert: certificate",
    "alert: decrypterror",
];

impl TlsSettingNames {
    /// Appends advice to `text`, an error with its causes, if TLS may be the reason.
    #[must_use]
    pub fn explain(&self, text: &str, is_encrypted: bool) -> String {
        match self.advice(text, is_encrypted) {
            Some(advice) => format!("{text} ({advice})"),
            None => text.to_owned(),
        }
    }

    /// `None` if TLS is not the reason.
    #[must_use]
    pub fn advice(&self, text: &str, is_encrypted: bool) -> Option<String> {
        let Self {
            tls,
            authority,
            certificate,
        } = self;
        let text = text.to_lowercase();
        let has = |words: &[&str]| words.iter().any(|word| text.contains(word));

        let advice = if has(&["invalidcontenttype", "corrupt message"]) {
            format!("the port answers without TLS: call it without {tls}, or turn TLS on there")
        } else if has(&REJECTION_ALERTS) {
            format!("the server accepts certificates of its own authority only: see {certificate}")
        } else if has(&["unknownissuer", "badsignature"]) {
            format!(
                "the server's certificate is of another authority than expected: set {authority} \
                 to the file of its authority"
            )
        } else if has(&["not valid for name", "notvalidforname"]) {
            "the server's certificate does not name the host that was called: call it by a name in \
             the certificate, or add this one there"
                .to_owned()
        } else if has(&["certificate expired", "certificate: expired"]) {
            "the server's certificate has expired: replace it on the server".to_owned()
        } else if has(&["timed out", "name has moved"]) || !has(&DISCONNECT_ERRORS) {
            return None;
        } else if is_encrypted {
            format!("does the server accept this client's certificate? see {certificate}")
        } else {
            format!(
                "TLS expected by the port? then use {tls}; or are HTTP and gRPC ports mixed up?"
            )
        };
        Some(advice)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::pki_types::{ServerName, UnixTime};
    use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

    use super::*;

    const NAMES: TlsSettingNames = TlsSettingNames {
        tls: "x.tls",
        authority: "x.ca",
        certificate: "x.certificate",
    };

    #[test]
    fn each_failure_of_tls_has_its_advice() {
        let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let of_certificate = |error| Error::InvalidCertificate(error).to_string();
        let other_name = CertificateError::NotValidForNameContext {
            expected: ServerName::try_from("a.example").unwrap(),
            presented: vec!["b.example".to_owned()],
        };
        let ended = CertificateError::ExpiredContext {
            time: at(2),
            not_after: at(1),
        };

        for (text, advice) in [
            (
                Error::InvalidMessage(InvalidMessage::InvalidContentType).to_string(),
                "without x.tls",
            ),
            (of_certificate(CertificateError::UnknownIssuer), "x.ca"),
            // Of another authority with the same name.
            (of_certificate(CertificateError::BadSignature), "x.ca"),
            (
                Error::AlertReceived(AlertDescription::DecryptError).to_string(),
                "x.certificate",
            ),
            (of_certificate(other_name), "does not name the host"),
            (
                of_certificate(CertificateError::NotValidForName),
                "does not name the host",
            ),
            (of_certificate(ended), "has expired"),
            (of_certificate(CertificateError::Expired), "has expired"),
            (
                Error::AlertReceived(AlertDescription::CertificateRequired).to_string(),
                "x.certificate",
            ),
            (
                Error::AlertReceived(AlertDescription::UnknownCA).to_string(),
                "x.certificate",
            ),
            ("connection reset by peer".to_owned(), "x.certificate"),
        ] {
            let said = NAMES.explain(&text, true);
            assert!(said.starts_with(&text) && said.contains(advice), "{said}");
        }
    }

    #[test]
    fn tls_is_suggested_for_protocol_errors_but_not_for_refusals_or_timeouts() {
        let said = NAMES.explain("h2 protocol error: http2 error", false);
        assert!(said.contains("then use x.tls"), "{said}");
        for text in [
            "tcp connect error: connection refused",
            "http2 error: keep-alive timed out",
        ] {
            assert_eq!(NAMES.explain(text, false), text);
        }
    }
}
