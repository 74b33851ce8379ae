//! Finds the faults of a certificate that only the other side of a handshake would notice: the
//! validity of its chain and of its authority, a missing usage, and an unknown issuer.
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

use crate::finding::{Finding, FindingKind, Level};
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
pub(super) enum CertificateUsage {
    Server,
    Client,
    /// A server whose clients verify it by the same authority as it verifies them.
    MutualServer,
}

/// A file's path and its certificates.
pub(super) type PemFile<'a> = (&'a Path, &'a [CertificateDer<'a>]);

#[derive(Default)]
pub(super) struct CertificateCheckResults {
    expiries: Vec<Expiry>,
    /// The file, and the time from which its whole chain is valid.
    start: Option<(String, ASN1Time)>,
    /// The faults that do not depend on the time.
    faults: Vec<Finding>,
}

struct Expiry {
    subject: String,
    end: ASN1Time,
    fix: &'static str,
}

impl CertificateCheckResults {
    /// Also sets the metric of each file.
    pub(super) fn new(
        usage: CertificateUsage,
        own: Option<PemFile<'_>>,
        authority: Option<PemFile<'_>>,
    ) -> Self {
        let mut checks = Self::default();
        let in_file = own.map_or_else(Vec::new, |(_, chain)| parse_all(chain));
        let chain = with_issuers(in_file.first(), &in_file);

        let authorities = authority.map_or_else(Vec::new, |(_, all)| parse_all(all));
        let issuer = chain
            .iter()
            .find_map(|issued| issuer_of(issued, &authorities));

        if let Some((file, _)) = own {
            let fix = "replace the file, with its intermediates; it is reloaded automatically";
            let end = chain.iter().copied().map(end_of).min();
            checks.add_expiry("certificate", file, end, fix);

            let start = chain.iter().map(|one| one.validity().not_before).max();
            checks.start = Some(file.display().to_string()).zip(start);

            let lacking = chain.iter().find_map(|one| missing_usage(file, one, usage));
            checks.faults.extend(lacking);

            if let Some((authority, _)) = authority
                && matches!(usage, CertificateUsage::MutualServer)
                && issuer.is_none()
            {
                checks.faults.push(unknown_issuer(file, authority));
            }
        }

        if let Some((file, _)) = authority {
            let fix = "add a new authority to this file and to the clients, and then replace the \
                          certificates; see docs/guides/deploy/security.md";

            // A bundle may have expired authorities that nobody uses. So if none is known to be in
            // use, the last expiry counts.
            let in_use = with_issuers(issuer, &authorities);
            let end = in_use.into_iter().map(end_of).min();
            let end = end.or_else(|| authorities.iter().map(end_of).max());
            checks.add_expiry("certificate authority", file, end, fix);
        }
        checks
    }

    fn add_expiry(&mut self, kind: &str, file: &Path, end: Option<ASN1Time>, fix: &'static str) {
        let Some(end) = end else {
            return;
        };

        let file = file.display().to_string();
        let subject = format!("{kind} {file}");
        EXPIRIES
            .get_or_create(&[("file", file)])
            .set(end.timestamp());
        self.expiries.push(Expiry { subject, end, fix });
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        self.findings_at(ASN1Time::now().timestamp())
    }

    /// `now` is Unix time.
    fn findings_at(&self, now: i64) -> Vec<Finding> {
        let expiring = self
            .expiries
            .iter()
            .filter_map(|expiry| expiry.finding(now));
        let early = self
            .start
            .iter()
            .filter(|(_, start)| now < start.timestamp());
        let early = early.map(|(file, start)| Finding {
            level: Level::Error,
            kind: FindingKind::CertificateInvalid,
            subject: format!("certificate {file}"),
            seen: format!("it is not valid yet, so new connections fail until {start}"),
            expected: "a start in the past".to_owned(),
            fix: "put the previous certificate back, or check this machine's clock".to_owned(),
        });
        expiring.chain(early).chain(self.faults.clone()).collect()
    }
}

impl Expiry {
    fn finding(&self, now: i64) -> Option<Finding> {
        let end = self.end;
        let (level, kind, seen) = match end.timestamp() - now {
            ..=0 => (
                Level::Error,
                FindingKind::CertificateInvalid,
                format!("it has expired, and new connections fail: {end}"),
            ),
            1..=WARNING_SECONDS => (
                Level::Warning,
                FindingKind::CertificateExpiring,
                format!("it expires soon: {end}"),
            ),
            _ => return None,
        };

        Some(Finding {
            level,
            kind,
            subject: self.subject.clone(),
            seen,
            expected: "two weeks left, or more".to_owned(),
            fix: self.fix.to_owned(),
        })
    }
}

/// A certificate without the extension may be used for anything.
fn missing_usage(
    file: &Path,
    certificate: &X509Certificate<'_>,
    usage: CertificateUsage,
) -> Option<Finding> {
    let allowed = certificate.extended_key_usage().ok()??.value;
    let (is_allowed, side) = match usage {
        CertificateUsage::Server | CertificateUsage::MutualServer => {
            (allowed.server_auth, "server")
        }
        CertificateUsage::Client => (allowed.client_auth, "client"),
    };

    (!is_allowed).then(|| Finding {
        level: Level::Error,
        kind: FindingKind::CertificateInvalid,
        subject: format!("{side} certificate {}", file.display()),
        seen: format!(
            "the extended key usage of {:?} lacks {side}Auth, so new connections that verify it fail", certificate.subject().to_string()
        ),
        expected: format!("{side}Auth, because this process presents it as a {side}"),
        fix:
            "before you restart any process, replace it by one with serverAuth and clientAuth. \
                 That may need a private authority"
                .to_owned(),
    })
}

fn unknown_issuer(file: &Path, authority: &Path) -> Finding {
    Finding {
        level: Level::Error,
        kind: FindingKind::CertificateInvalid,
        subject: format!("issuer of certificate {}", file.display()),
        seen: format!("it is not in {}, so new connections that verify by that file fail", authority.display()),
        expected: "a chain that leads to an authority in that file".to_owned(),
        fix: "append the intermediates to the certificate, or add its authority to that file in all processes".to_owned(),
    }
}

/// `first`, its issuer among `candidates`, and so on.
fn with_issuers<'a, 'der>(
    first: Option<&'a X509Certificate<'der>>,
    candidates: &'a [X509Certificate<'der>],
) -> Vec<&'a X509Certificate<'der>> {
    let chain = std::iter::successors(first, |issued| issuer_of(issued, candidates));
    chain.take(ISSUERS_MAX).collect()
}

fn issuer_of<'a, 'der>(
    issued: &X509Certificate<'_>,
    candidates: &'a [X509Certificate<'der>],
) -> Option<&'a X509Certificate<'der>> {
    let issuers = candidates.iter().filter(|one| has_issued(one, issued));
    issuers.max_by_key(|issuer| end_of(issuer))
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
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd,
    };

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

    fn checks_of(params: &CertificateParams, usage: CertificateUsage) -> CertificateCheckResults {
        let chain = [params
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
            .into()];
        CertificateCheckResults::new(usage, Some((Path::new("tls.crt"), &chain)), None)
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
        let checks = checks_of(&ending_in(2001), CertificateUsage::Server);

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
            let checks = CertificateCheckResults::new(
                CertificateUsage::Server,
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
    fn certificate_that_is_not_valid_yet_is_reported_until_it_is() {
        let mut params = ending_in(2040);
        params.not_before = date_time_ymd(2001, 9, 9);
        let checks = checks_of(&params, CertificateUsage::Server);

        assert!(
            checks.findings_at(END - 1)[0]
                .seen
                .contains("not valid yet")
        );
        assert!(checks.findings_at(END).is_empty());
    }

    #[test]
    fn chain_is_checked_from_the_certificate_through_its_intermediates() {
        let authority = |name: &str| {
            let mut params = ending_in(2040);
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            (params, KeyPair::generate().unwrap())
        };
        let (params, key) = authority("root");
        let roots = [params.self_signed(&key).unwrap().into()];
        let root = Issuer::new(params, key);

        let (mut params, key) = authority("intermediate");
        params.extended_key_usages = vec![ServerAuth];
        let intermediate = params.signed_by(&key, &root).unwrap();
        let leaf =
            ending_in(2040).signed_by(&KeyPair::generate().unwrap(), &Issuer::new(params, key));
        let [unused, _] = authority_ending_in(2000);
        let chain = [leaf.unwrap().into(), intermediate.into(), unused];

        for (usage, length, expected) in [
            (CertificateUsage::MutualServer, 3, None),
            (
                CertificateUsage::MutualServer,
                1,
                Some("issuer of certificate tls.crt"),
            ),
            (CertificateUsage::Server, 1, None),
            (
                CertificateUsage::Client,
                2,
                Some("client certificate tls.crt"),
            ),
        ] {
            let own = Some((Path::new("tls.crt"), &chain[..length]));
            let checks =
                CertificateCheckResults::new(usage, own, Some((Path::new("ca.crt"), &roots)));
            let found = checks.findings_at(END).pop().map(|found| found.subject);
            assert_eq!(found.as_deref(), expected);
        }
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
                [CertificateUsage::Server, CertificateUsage::Client].map(count),
                findings_as_server_and_client,
                "{usages:?}"
            );
        }
    }
}
