//! The settings whose files are also looked for beside the configuration file.

/// `store.data` is not among them. Nodes that share a file and differ in their working directory
/// must not find each other's data.
pub(crate) const PATH_SETTINGS: &[&str] = &[
    "access.ca",
    "access.certificate",
    "access.clients",
    "access.key",
    "access.token_file",
    "epp.manifests",
    "epp.peers.key_file",
    "epp.scrape.key_file",
    "epp.serve.certificates",
    "gateway.certificates",
    "gateway.engine_admin_key",
    "gateway.engine_key",
    "gateway.keys",
    "hub.cache",
    "hub.token_file",
    "models.chat_template",
    "models.source",
    "scorer.engines.key_file",
    "scorer.peers.ca",
    "scorer.peers.token_file",
    "scorer.stores.redis.ca",
    "scorer.stores.redis.certificate",
    "scorer.stores.redis.key",
    "scorer.stores.redis.password_file",
    "scorer.stores.redis.sentinel_password_file",
    "scorer.stores.tls.ca",
    "scorer.stores.tls.certificate",
    "scorer.stores.tls.key",
    "store.redis.ca",
    "store.redis.certificate",
    "store.redis.key",
    "store.redis.password_file",
    "store.redis.sentinel_password_file",
    "store.tls.ca",
    "store.tls.certificate",
    "store.tls.key",
];

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use crate::{ConfigArgs, load};

    #[test]
    fn relative_paths_resolve_in_the_working_directory_then_beside_the_config() {
        let folder = tempfile::tempdir().unwrap();
        let beside = |name: &str| folder.path().join(name);
        // Tests run in their crate's folder, which has a `src` too.
        for name in ["here", "src"] {
            fs::create_dir(beside(name)).unwrap();
        }
        let text = "cluster: here\n\
                    gateway: {keys: here}\n\
                    store: {data: here}\n\
                    epp: {manifests: [here, src, missing]}\n\
                    models: [{name: q, source: ./here}]\n";
        fs::write(beside("kvatlas.yaml"), text).unwrap();

        let args = ConfigArgs {
            config: Some(beside("kvatlas.yaml")),
            overrides: vec!["gateway.engine_key=here".to_owned()],
        };
        let config = load(&args, Vec::new(), None).unwrap();

        let source = config.models[0].source.as_ref().unwrap();
        assert_eq!(Path::new(source), beside("here"));
        assert_eq!(config.gateway.keys, Some(beside("here")));
        assert_eq!(
            config.epp.manifests,
            [beside("here"), "src".into(), "missing".into()]
        );

        assert_eq!(config.cluster, "here");
        assert_eq!(config.store.data, Some("here".into()));
        assert_eq!(config.gateway.engine_key, Some("here".into()));
    }
}
