//! A process that reaches a limit of the operating system says so, and recovers when it is lifted.

use loadtest_testbed::Role;
use loadtest_testbed::blocking::{Running, wait_for};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use crate::programs::prepare;

#[test]
fn shortage_of_open_files_is_reported_until_the_limit_is_lifted() {
    let mut server = prepare(Role::Standalone, &[]);
    server.args([format!("--set=store.data={}", server.data().display())]);
    let standalone = Running::start(server);
    standalone.ready();
    let process = Pid::from_raw(standalone.server.id().unwrap().cast_signed());

    let no_files = Rlimit {
        current: Some(3),
        ..getrlimit(Resource::Nofile)
    };
    let usual = prlimit(process, Resource::Nofile, no_files).unwrap();
    standalone.logged("nearly all of its 3 open files");

    prlimit(process, Resource::Nofile, usual).unwrap();
    standalone.logged("open files: mended");
    for resource in ["open_files", "memory", "disk"] {
        let series = format!("kvatlas_process_limit_utilization{{resource=\"{resource}\"}}");
        wait_for(&series, || {
            standalone
                .metric(&series)
                .filter(|share| 0.0 < *share && *share < 1.0)
        });
    }
}
