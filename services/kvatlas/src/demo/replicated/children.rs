//! Ties the life of the demo's processes to the demo's own, however the demo ends.
//!
//! Each child's standard input is a pipe that only the demo holds open. The system closes that pipe even
//! after SIGKILL, and the child then removes the demo's folder and exits.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::{env, fs, io, thread};

use anyhow::Result;
use simulator::process::{Process, Program};

use crate::demo::recording::FOLDER_PREFIX;

/// Set in a child. Names that begin with `KVATLAS` are reserved for settings.
const FOLDER_VARIABLE: &str = "_KVATLAS_DEMO_FOLDER";

/// The prefixes of the variables by which the user's own deployment would configure the children.
const SETTING_PREFIXES: [&str; 2] = ["KVATLAS_", "OTEL_"];

pub(super) fn start(program: &Program, folder: &Path) -> Result<Process> {
    program.start_with(|command| {
        for (name, _) in env::vars_os() {
            let text = name.to_string_lossy();
            if SETTING_PREFIXES
                .iter()
                .any(|prefix| text.starts_with(prefix))
            {
                command.env_remove(&name);
            }
        }

        // In a group of its own, a child does not get the terminal's signals.
        command
            .env(FOLDER_VARIABLE, folder)
            .stdin(Stdio::piped())
            .process_group(0);
    })
}

/// Does nothing unless the demo has started this process.
pub(crate) fn end_with_demo() {
    let Some(folder) = env::var_os(FOLDER_VARIABLE).map(PathBuf::from) else {
        return;
    };

    thread::spawn(move || {
        io::copy(&mut io::stdin(), &mut io::sink()).ok();

        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with(FOLDER_PREFIX) {
            // The other children remove it at the same time.
            fs::remove_dir_all(&folder).ok();
        }
        std::process::exit(0);
    });
}
