//! Certificate expiry: a metric, and a finding that starts two weeks ahead.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use rustls::pki_types::CertificateDer;
use x509_parser::parse_x509_certificate;
use x509_parser::time::ASN1Time;

use super::{certificates, read};
use crate::diagnosis::{Diagnoses, Diagnosis, Level};
use crate::metrics::{Family, Registry, SignedGauge};
use crate::reload::CERTIFICATE_INTERVAL;

const WARNING_SECONDS: i64 = 14 * 24 * 60 * 60;

type GaugeByFile = Family<[(&'static str, String); 1], SignedGauge>;

/// The expiry of each certificate file that this process has read, in Unix time.
static EXPIRIES: LazyLock<GaugeByFile> = LazyLock::new(GaugeByFile::default);

pub(crate) fn register(registry: &mut Registry) {
    registry.declare_as(
        "kvatlas_certificate_end_timestamp_seconds",
        "Expiry of the certificate in a file, as Unix time",
        EXPIRIES.clone(),
    );
}

/// Watches the expiry of a file that this process uses only as a client certificate.
pub fn watch_certificate(file: &Path) {
    let file = file.to_owned();
    tokio::spawn(async move {
        let mut expiry = Expiry::new(&file, &[]);
        loop {
            // Read errors are reported by the code that uses the certificate.
            if let Ok(chain) = read(&file).await.and_then(|pem| certificates(&file, &pem)) {
                expiry.end = Expiry::new(&file, &chain).end;
            }
            expiry.check();
            tokio::time::sleep(CERTIFICATE_INTERVAL).await;
        }
    });
}

pub(super) struct Expiry {
    file: PathBuf,
    /// `None` if no certificate could be read.
    end: Option<ASN1Time>,
    findings: Diagnoses,
}

impl Expiry {
    /// Tracks the certificate in `chain` that expires first.
    pub(super) fn new(file: &Path, chain: &[CertificateDer<'_>]) -> Self {
        let end = chain
            .iter()
            .filter_map(|certificate| parse_x509_certificate(certificate).ok())
            .map(|(_, certificate)| certificate.validity().not_after)
            .min();

        if let Some(end) = end {
            let gauge = EXPIRIES.get_or_create(&[("file", file.display().to_string())]);
            gauge.set(end.timestamp());
        }

        Self {
            file: file.to_owned(),
            end,
            findings: Diagnoses::default(),
        }
    }

    pub(super) fn check(&self) {
        let found = self.diagnosis(ASN1Time::now().timestamp());
        self.findings.set(found.into_iter().collect());
    }

    /// `now` is Unix time.
    fn diagnosis(&self, now: i64) -> Option<Diagnosis> {
        let end = self.end?;
        let left_seconds = end.timestamp() - now;
        let (level, seen) = match left_seconds {
            ..=0 => (
                Level::Error,
                format!("it has expired, and new connections fail: {end}"),
            ),
            1..=WARNING_SECONDS => (Level::Warning, format!("it expires soon: {end}")),
            _ => return None,
        };

        Some(Diagnosis {
            level,
            subject: format!("certificate {}", self.file.display()),
            seen,
            expected: "two weeks left, or more".to_owned(),
            advice: "replace the file; it is reloaded automatically".to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn certificate_expiry_is_reported_two_weeks_ahead() {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.not_after = date_time_ymd(2001, 9, 9);
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let expiry = Expiry::new(Path::new("tls.crt"), &[certificate.der().clone()]);

        let level = |days_left: i64| {
            let now = 999_993_600 - days_left * 24 * 60 * 60;
            expiry.diagnosis(now).map(|found| found.level)
        };

        assert_eq!(level(15), None);
        assert_eq!(level(14), Some(Level::Warning));
        assert_eq!(level(0), Some(Level::Error));
    }
}
