//! `store.tls`: mutual TLS on the store's port.

use std::path::{Path, PathBuf};

use common_server::config::{ValidationErrors, read_text};
use serde::{Deserialize, Serialize};

/// The largest file of certificates that is read, in bytes.
const FILE_LIMIT: u64 = 1 << 20;

/// PEM files. Set all three, or none for a plaintext port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreTls {
    /// This process's certificate for mutual TLS (mTLS) on the store's port, as a PEM file. Store
    /// nodes, ingestors and scorers all need one.
    pub certificate: Option<PathBuf>,
    /// The private key of `store.tls.certificate`.
    pub key: Option<PathBuf>,
    /// The CA that must have issued all certificates on the store's port.
    pub ca: Option<PathBuf>,
}

const ALL: &str = "certificate, key and ca, or none of them";

impl StoreTls {
    /// Records missing or invalid files, unless TLS is off.
    pub fn validate(&self, errors: &mut ValidationErrors) {
        if *self == Self::default() {
            return;
        }

        for (key, file, label, what) in [
            (
                "certificate",
                &self.certificate,
                "CERTIFICATE",
                "a certificate",
            ),
            ("key", &self.key, "PRIVATE KEY", "a private key"),
            ("ca", &self.ca, "CERTIFICATE", "the authority's certificate"),
        ] {
            let (saw, want) = match file.as_deref().map(|file| check_file(file, label)) {
                Some(Ok(())) => continue,
                Some(Err(saw)) => (saw, format!("a readable file with {what} in PEM form")),
                None => ("nothing".to_owned(), ALL.to_owned()),
            };
            errors.push(key, saw, want);
        }
    }
}

/// Checks that the file has at least one PEM block with this label.
fn check_file(path: &Path, label: &str) -> Result<(), String> {
    let text =
        read_text(path, FILE_LIMIT).map_err(|error| format!("{}: {error}", path.display()))?;

    let end = format!("{label}-----");
    let begins = |line: &str| line.starts_with("-----BEGIN ") && line.ends_with(&end);
    if text.lines().any(|line| begins(line.trim_end())) {
        Ok(())
    } else {
        Err(format!("{}: no {label} block in it", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_tls_files_are_named_with_the_cause() {
        let folder = tempfile::tempdir().unwrap();
        let empty = folder.path().join("empty.pem");
        std::fs::write(&empty, "nothing").unwrap();
        let section = StoreTls {
            certificate: Some(empty),
            key: Some(folder.path().join("absent.pem")),
            ca: None,
        };

        let mut errors = ValidationErrors::new();
        errors.below("store.tls", |errors| section.validate(errors));
        let said = errors.into_result().unwrap_err().to_string();

        for part in [
            "store.tls.certificate",
            "empty.pem: no CERTIFICATE block",
            "store.tls.key",
            "absent.pem: No such file",
            "store.tls.ca: saw nothing",
        ] {
            assert!(said.contains(part), "no {part:?} in {said}");
        }
    }

    #[test]
    fn empty_tls_section_is_valid() {
        let mut errors = ValidationErrors::new();
        StoreTls::default().validate(&mut errors);
        assert!(errors.is_empty());
    }
}
