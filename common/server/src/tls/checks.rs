//! Finds the faults of a certificate that only the other side of a handshake would notice: the
//! expiry of its chain or of its authority, and a missing usage.
//!
//! Open connections hide these faults until the next restart, and rustls accepts an expired
//! authority although other clients do not.

use std::path::Path;
use std::sync::LazyLock;

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::parse_x509_certificate;
use x509_parser::time::ASN1Time;

use crate::diagnosis::{Diagnosis, Level};
use crate::metrics::{Family, Registry, SignedGauge};

const WARNING_SECONDS: i64 = 14 * 24 * 60 * 60;

/// Ends the search for a root among authorities that have signed each other.
const ISSUERS_MAX: usize = 8;

type GaugeByFile = Family<[(&'static str, String); 1], SignedGauge>;

/// The expiry of each certificate file that this process has read, in Unix time.
static EXPIRIES: LazyLock<GaugeByFile> = LazyLock::new(GaugeByFile::default);

pub(super) fn register(registry: &mut Registry) {
    registry.declare_as(
        "kvatlas_certificate_end_timestamp_seconds",
        "Expiry of the certificate in a file, as Unix time",
        EXPIRIES.clone(),
    );
}

/// The side of a handshake on which a certificate is presented.
#[derive(Clone, Copy)]
pub(super) enum Usage {
    Server,
    Client,
}

/// A file's path and its certificates.
pub(super) type PemFile<'a> = (&'a Path, &'a [CertificateDer<'a>]);

#[derive(Default)]
pub(super) struct CertificateChecks {
    expiries: Vec<Expiry>,
    missing_usage: Option<Diagnosis>,
}

struct Expiry {
    subject: String,
    end: ASN1Time,
    advice: &'static str,
}

impl CertificateChecks {
    /// Also sets the metric of each file.
    pub(super) fn new(
        usage: Usage,
        own: Option<PemFile<'_>>,
        authority: Option<PemFile<'_>>,
    ) -> Self {
        let mut checks = Self::default();
        let chain = own.map_or_else(Vec::new, |(_, chain)| parse_all(chain));

        if let Some((file, _)) = own {
            let advice = "replace the file; it is reloaded automatically";
            checks.add_expiry("certificate", file, chain.iter().map(end_of).min(), advice);
            checks.missing_usage = chain
                .first()
                .and_then(|leaf| missing_usage(file, leaf, usage));
        }

        if let Some((file, authorities)) = authority {
            let advice = "add a new authority to this file and to the clients, and then replace the \
                          certificates; see docs/guides/deploy/security.md";
            let end = authority_end(chain.last(), &parse_all(authorities));
            checks.add_expiry("certificate authority", file, end, advice);
        }
        checks
    }

    fn add_expiry(&mut self, kind: &str, file: &Path, end: Option<ASN1Time>, advice: &'static str) {
        let Some(end) = end else {
            return;
        };

        let file = file.display().to_string();
        let subject = format!("{kind} {file}");
        EXPIRIES
            .get_or_create(&[("file", file)])
            .set(end.timestamp());
        self.expiries.push(Expiry {
            subject,
            end,
            advice,
        });
    }

    pub(super) fn findings(&self) -> Vec<Diagnosis> {
        self.findings_at(ASN1Time::now().timestamp())
    }

    /// `now` is Unix time.
    fn findings_at(&self, now: i64) -> Vec<Diagnosis> {
        let expiring = self
            .expiries
            .iter()
            .filter_map(|expiry| expiry.finding(now));
        expiring.chain(self.missing_usage.clone()).collect()
    }
}

impl Expiry {
    fn finding(&self, now: i64) -> Option<Diagnosis> {
        let end = self.end;
        let (level, seen) = match end.timestamp() - now {
            ..=0 => (
                Level::Error,
                format!("it has expired, and new connections fail: {end}"),
            ),
            1..=WARNING_SECONDS => (Level::Warning, format!("it expires soon: {end}")),
            _ => return None,
        };

        Some(Diagnosis {
            level,
            subject: self.subject.clone(),
            seen,
            expected: "two weeks left, or more".to_owned(),
            advice: self.advice.to_owned(),
        })
    }
}

/// A certificate without the extension may be used for anything.
fn missing_usage(file: &Path, leaf: &X509Certificate<'_>, usage: Usage) -> Option<Diagnosis> {
    let allowed = leaf.extended_key_usage().ok()??.value;
    let (is_allowed, side) = match usage {
        Usage::Server => (allowed.server_auth, "server"),
        Usage::Client => (allowed.client_auth, "client"),
    };

    (!is_allowed).then(|| Diagnosis {
        level: Level::Error,
        subject: format!("{side} certificate {}", file.display()),
        seen: format!(
            "its extended key usage lacks {side}Auth, so new connections that verify it fail"
        ),
        expected: format!("{side}Auth, because this process presents it as a {side}"),
        advice:
            "before you restart any process, replace it by one with serverAuth and clientAuth. \
                 That may need a private authority"
                .to_owned(),
    })
}

/// The first expiry among the authorities above `certificate`. A bundle may also have expired ones
/// that nobody uses. So if none has issued `certificate`, the last expiry counts.
fn authority_end(
    certificate: Option<&X509Certificate<'_>>,
    authorities: &[X509Certificate<'_>],
) -> Option<ASN1Time> {
    let issuer_of = |issued: &X509Certificate<'_>| {
        let issuers = authorities
            .iter()
            .filter(|authority| has_issued(authority, issued));
        issuers.max_by_key(|issuer| end_of(issuer))
    };

    let issuers =
        std::iter::successors(certificate.and_then(issuer_of), |issuer| issuer_of(issuer));
    let first_end = issuers.take(ISSUERS_MAX).map(end_of).min();
    first_end.or_else(|| authorities.iter().map(end_of).max())
}

/// An old and a new authority often have the same name, and differ only in their keys.
fn has_issued(authority: &X509Certificate<'_>, issued: &X509Certificate<'_>) -> bool {
    let own_key =
        authority
            .iter_extensions()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(key) => Some(key.0),
                _ => None,
            });
    let issuers_key =
        issued
            .iter_extensions()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(issuer) => {
                    Some(issuer.key_identifier.as_ref()?.0)
                }
                _ => None,
            });

    authority.subject().as_raw() == issued.issuer().as_raw()
        && own_key
            .zip(issuers_key)
            .is_none_or(|(own, issuers)| own == issuers)
}

fn parse_all<'a>(encoded: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    let parsed = encoded
        .iter()
        .filter_map(|der| parse_x509_certificate(der).ok());
    parsed.map(|(_, certificate)| certificate).collect()
}

fn end_of(certificate: &X509Certificate<'_>) -> ASN1Time {
    certificate.validity().not_after
}

#[cfg(test)]
mod tests {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};

    use super::*;

    /// 9 September 2001.
    const END: i64 = 999_993_600;
    const DAY: i64 = 24 * 60 * 60;

    fn ending_in(year: i32) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.not_after = date_time_ymd(year, 9, 9);
        params.use_authority_key_identifier_extension = true;
        params
    }

    fn checks_of(params: &CertificateParams, usage: Usage) -> CertificateChecks {
        let chain = [params
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
            .into()];
        CertificateChecks::new(usage, Some((Path::new("tls.crt"), &chain)), None)
    }

    /// An authority, and a certificate of it that lasts much longer. All have the same name.
    fn authority_ending_in(year: i32) -> [CertificateDer<'static>; 2] {
        let mut params = ending_in(year);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let authority = params.self_signed(&key).unwrap();

        let issued =
            ending_in(2040).signed_by(&KeyPair::generate().unwrap(), &Issuer::new(params, key));
        [authority.into(), issued.unwrap().into()]
    }

    #[test]
    fn certificate_expiry_is_reported_two_weeks_ahead() {
        let checks = checks_of(&ending_in(2001), Usage::Server);

        let level = |days_left: i64| Some(checks.findings_at(END - days_left * DAY).first()?.level);

        assert_eq!(level(15), None);
        assert_eq!(level(14), Some(Level::Warning));
        assert_eq!(level(0), Some(Level::Error));
    }

    #[test]
    fn authority_expiry_is_reported_until_the_certificate_is_of_a_newer_authority() {
        let [old, of_old] = authority_ending_in(2001);
        let [new, of_new] = authority_ending_in(2020);
        let both = [old, new];
        let subjects = |chain: &[CertificateDer<'static>],
                        authorities: &[CertificateDer<'static>]| {
            let own = Some((Path::new("tls.crt"), chain));
            let checks = CertificateChecks::new(
                Usage::Server,
                own,
                Some((Path::new("ca.crt"), authorities)),
            );
            let findings = checks.findings_at(END - DAY).into_iter();
            findings.map(|finding| finding.subject).collect::<Vec<_>>()
        };

        assert_eq!(subjects(&[of_old], &both), ["certificate authority ca.crt"]);
        assert_eq!(subjects(&[], &both[..1]), ["certificate authority ca.crt"]);
        assert!(subjects(&[of_new], &both).is_empty());
        assert!(subjects(&[], &both).is_empty());
    }

    #[test]
    fn certificate_usage_is_checked_for_the_side_that_presents_it() {
        for (usages, findings_as_server_and_client) in [
            (vec![], [0, 0]),
            (vec![ServerAuth, ClientAuth], [0, 0]),
            (vec![ServerAuth], [0, 1]),
            (vec![ClientAuth], [1, 0]),
        ] {
            let mut params = ending_in(2040);
            params.extended_key_usages.clone_from(&usages);

            let count = |usage| checks_of(&params, usage).findings_at(END).len();
            assert_eq!(
                [Usage::Server, Usage::Client].map(count),
                findings_as_server_and_client,
                "{usages:?}"
            );
        }
    }
}
