//! A process that reaches a limit of the operating system says so, and recovers when it is lifted.

use std::net::TcpStream;

use loadtest_testbed::blocking::{RunningKvatlas, wait_for};
use loadtest_testbed::{Port, Role};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use crate::gateway::engine;
use crate::programs::prepare;

#[test]
fn shortage_of_open_files_is_reported_until_the_limit_is_lifted() {
    let mut server = prepare(Role::Standalone, &[]);
    server.args([format!("--set=store.data={}", server.data().display())]);
    let standalone = RunningKvatlas::start(server);
    standalone.ready();
    let process = Pid::from_raw(standalone.server.id().unwrap().cast_signed());

    let no_files = Rlimit {
        current: Some(3),
        ..getrlimit(Resource::Nofile)
    };
    let usual = prlimit(process, Resource::Nofile, no_files).unwrap();
    standalone.logged("nearly all of its 3 open files");

    prlimit(process, Resource::Nofile, usual).unwrap();
    standalone.logged("open files: resolved");
    for resource in ["open_files", "memory", "disk"] {
        let series = format!("kvatlas_process_limit_utilization{{resource=\"{resource}\"}}");
        wait_for(&series, || {
            standalone
                .metric(&series)
                .filter(|share| 0.0 < *share && *share < 1.0)
        });
    }
}

#[test]
fn shortage_of_open_files_lowers_the_limits_on_clients() {
    let mut server = prepare(Role::Gateway, &["--endpoint", &engine()]);
    let kvatlas = std::mem::replace(&mut server.program.binary, "sh".into());
    let limited = [
        "-c",
        r#"ulimit -n 200 && exec "$0" "$@""#,
        kvatlas.to_str().unwrap(),
    ];
    server.program.args.splice(0..0, limited.map(str::to_owned));
    let gateway = RunningKvatlas::start(server);
    gateway.ready();

    let events = gateway.server.address(Port::Events);
    let _engines: Vec<_> = (0..200)
        .map(|_| TcpStream::connect(events).unwrap())
        .collect();

    wait_for("refused engines", || {
        let refused = gateway.metric("kvatlas_ingest_connection_errors_total{kind=\"too_many\"}");
        refused.filter(|&refused| refused > 0.0)
    });
    gateway.logged("engines are refused, because 168 are connected");
    gateway.logged("gateway.requests over HTTP/1.1 is 84 instead of");
}
