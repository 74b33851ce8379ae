//! Packs the recordings that `kvatlas demo` plays (`src/demo/recording.rs` unpacks
//! them), and finds the commit that `kvatlas --version` names.

use std::error::Error;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use flate2::Compression;
use flate2::write::GzEncoder;

const RECORDINGS: &str = "../../testdata/vllm";

fn main() -> Result<(), Box<dyn Error>> {
    let out_dir = PathBuf::from(std::env::var("OUT_DIR")?);
    println!("cargo:rustc-env=KVATLAS_COMMIT={}", commit(&out_dir)?);
    pack_recordings(&out_dir.join("recordings.gz"))
}

/// Writes for each file a line with its name and length, and then its content.
fn pack_recordings(archive: &Path) -> Result<(), Box<dyn Error>> {
    let mut packed = GzEncoder::new(File::create(archive)?, Compression::best());

    for folder in ["model", "traces"] {
        let folder = Path::new(RECORDINGS).join(folder);
        println!("cargo:rerun-if-changed={}", folder.display());

        // The files are sorted, so that builds are reproducible.
        let mut files = fs::read_dir(folder)?
            .map(|entry| Ok(entry?.path()))
            .collect::<Result<Vec<_>, std::io::Error>>()?;
        files.sort();

        for file in files {
            let name = file.strip_prefix(RECORDINGS)?.display();
            // The demo does not use replay.
            if name.to_string().ends_with(".replay.jsonl") {
                continue;
            }
            let content = fs::read(&file)?;
            writeln!(packed, "{name} {}", content.len())?;
            packed.write_all(&content)?;
        }
    }

    packed.finish()?;
    Ok(())
}

/// The build's commit. `KVATLAS_COMMIT` supplies it where there is no repository, such as in a
/// container. Development builds do not ask git, because every commit would recompile this crate.
fn commit(out_dir: &Path) -> Result<String, Box<dyn Error>> {
    println!("cargo:rerun-if-env-changed=KVATLAS_COMMIT");
    let given = std::env::var("KVATLAS_COMMIT").unwrap_or_default();
    if !given.is_empty() {
        return Ok(format!("commit {given}"));
    }

    // Cargo calls all optimised profiles `release`. Only the folder has the profile's name.
    let is_measuring = out_dir
        .ancestors()
        .any(|folder| folder.ends_with("measure/build"));
    if is_measuring || std::env::var("PROFILE")? != "release" {
        return Ok("development build".to_owned());
    }

    let git = Command::new("git")
        .args([
            "rev-parse",
            "--show-prefix",
            "--git-path",
            "logs/HEAD",
            "--short=12",
            "HEAD",
        ])
        .output();
    let printed = git.map(|output| output.stdout).unwrap_or_default();
    let lines = String::from_utf8(printed)?;

    // Any other prefix means an unpacked archive inside an unrelated repository.
    let ["services/kvatlas/", log, commit] = lines.lines().collect::<Vec<_>>()[..] else {
        return Ok("commit unknown".to_owned());
    };
    if Path::new(log).exists() {
        println!("cargo:rerun-if-changed={log}");
    }
    Ok(format!("commit {commit}"))
}
