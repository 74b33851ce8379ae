use super::*;

const REMOTE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9));

fn bind() -> BindSettings {
    BindSettings::new("tcp://*:5557")
}

fn settings() -> IngestSettings {
    IngestSettings {
        cluster: "c".to_owned(),
        ..IngestSettings::default()
    }
}

#[test]
fn a_topic_names_endpoint_model_and_replay() {
    let config = IngestSettings {
        replay_port: Some(5600),
        ..settings()
    };
    let resolver = PublisherResolver::bound(&bind(), &config, 1).unwrap();

    let stream = resolver
        .resolve("kv@10.0.0.1:8000@a/b@c", None, REMOTE)
        .unwrap();
    assert_eq!(stream.publisher.to_string(), "c/10.0.0.1:8000#1");
    assert_eq!(stream.model, "a/b@c");
    assert_eq!(stream.replay.unwrap().to_string(), "tcp://10.0.0.1:5601");

    let stream = resolver
        .resolve("kv@[fd00::1]:8000@m", Some(0), REMOTE)
        .unwrap();
    assert_eq!(stream.replay.unwrap().to_string(), "tcp://[fd00::1]:5600");

    assert!(resolver.configured(REMOTE).is_none());
}

#[test]
fn empty_topic_needs_a_configured_endpoint_and_model() {
    let resolver = PublisherResolver::bound(&bind(), &settings(), 0).unwrap();
    assert_eq!(
        resolver.resolve("", None, REMOTE),
        Err(ResolveError::Unnamed)
    );

    let config = BindSettings {
        endpoint: Some("e".into()),
        model: Some("m".into()),
        ..bind()
    };
    let resolver = PublisherResolver::bound(&config, &settings(), 0).unwrap();
    assert_eq!(
        resolver
            .resolve("", Some(2), REMOTE)
            .unwrap()
            .publisher
            .to_string(),
        "c/e#2"
    );

    let other = resolver.resolve("kv@f@m", None, REMOTE).unwrap();
    assert_eq!(
        other.publisher.to_string(),
        "c/f#0",
        "a bound socket serves many"
    );
}

#[test]
fn configured_identity_of_connected_socket_overrides_the_topic() {
    let mut config = ConnectSettings::new("tcp://h:1");
    (config.endpoint, config.model) = (Some("e".into()), Some("m".into()));
    let resolver = PublisherResolver::connected(&config, &settings(), 3, None).unwrap();

    assert_eq!(
        resolver
            .resolve("kv@victim@m", None, REMOTE)
            .unwrap()
            .publisher
            .to_string(),
        "c/e#3"
    );

    let configured = resolver.configured(REMOTE).unwrap();
    assert_eq!(configured.publisher.to_string(), "c/e#3");
}

#[test]
fn replay_address_of_shared_dns_name_is_the_senders_ip() {
    let config = ConnectSettings::new("tcp://engines:5557");
    let replay = "tcp://engines:5558".parse().ok();
    let resolver = PublisherResolver::connected(&config, &settings(), 0, replay).unwrap();
    let stream = resolver
        .resolve("kv@10.0.0.9:8000@m", None, REMOTE)
        .unwrap();
    assert_eq!(stream.replay.unwrap().to_string(), "tcp://10.0.0.9:5558");
}

#[test]
fn require_source_address_refuses_topic_of_another_host() {
    let config = IngestSettings {
        require_source_address: true,
        ..settings()
    };
    let resolver = PublisherResolver::bound(&bind(), &config, 0).unwrap();
    assert!(resolver.resolve("kv@10.0.0.9:8000@m", None, REMOTE).is_ok());
    let error = resolver.resolve("kv@10.0.0.8@m", None, REMOTE).unwrap_err();
    assert_eq!(error.label(), "other_address");
}

#[test]
fn stream_cache_is_keyed_by_topic_and_rank() {
    let resolver = PublisherResolver::bound(&bind(), &settings(), 0).unwrap();
    let mut cache = LastStreamCache::default();
    let mut name = |topic: &str, rank| {
        cache
            .resolve(&resolver, topic, rank, REMOTE)
            .unwrap()
            .publisher
            .to_string()
    };

    assert_eq!(name("kv@a@m", Some(Some(1))), "c/a#1");
    assert_eq!(name("kv@a@m", None), "c/a#1", "unreadable payload");
    assert_eq!(name("kv@a@m", Some(None)), "c/a#0");
    assert_eq!(name("kv@b@m", None), "c/b#0");
}
