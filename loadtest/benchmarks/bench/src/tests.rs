//! Short forms of the benchmarks and of the gateway suite.
//!
//! They are unit tests, so that a build of the tests compiles and links this crate once. With a folder
//! `tests/` beside `src/`, cargo would also build the library and the program.

mod benchmarks;
mod gateway;
mod shutdown;

use std::path::PathBuf;
use std::sync::LazyLock;

use loadtest_testbed::kvatlas_for_tests;

pub(crate) static KVATLAS: LazyLock<PathBuf> = LazyLock::new(|| {
    // Test programs are in the folder `deps`, which is beside `kvatlas`.
    let program = std::env::current_exe().unwrap();
    kvatlas_for_tests(program.parent().unwrap().to_str().unwrap())
});
