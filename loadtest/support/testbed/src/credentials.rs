//! TLS and tokens, for processes and for their callers.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use serde_json::{Value, json};

use crate::certificates::Certificates;

const TOKEN: &str = "t3stbed";

/// [`TOKEN`] as the value of the header.
pub(crate) const AUTHORIZATION: &str = "Bearer t3stbed";

/// One certificate and one token, each with all rights.
#[derive(Debug, Clone)]
pub struct Credentials {
    pub certificates: Certificates,
    token_file: PathBuf,
    clients_file: PathBuf,
}

impl Credentials {
    /// Writes the files.
    pub fn make(folder: &Path) -> Result<Self> {
        let credentials = Self {
            certificates: Certificates::make(folder)?,
            token_file: folder.join("token"),
            clients_file: folder.join("clients"),
        };

        let node = Certificates::NODE;
        let clients = format!("administer token testbed {TOKEN}\nadminister certificate {node}\n");
        fs::write(&credentials.token_file, TOKEN)?;
        fs::write(&credentials.clients_file, clients)?;
        Ok(credentials)
    }

    /// Adds TLS to the store's port and to the HTTP and gRPC ports, and allows known clients only.
    pub fn protect(&self, settings: &mut Value) {
        let files = self.certificates.section(Certificates::NODE);
        settings["store"]["tls"] = files.clone();
        settings["access"] = files;
        settings["access"]["clients"] = json!(self.clients_file);
    }

    /// The section `access` of a process that only calls protected ones.
    pub fn of_caller(&self) -> Value {
        json!({"ca": self.certificates.ca(), "token_file": self.token_file})
    }
}
