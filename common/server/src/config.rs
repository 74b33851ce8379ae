//! Configuration: one YAML file, then the environment, then the command line.
//!
//! A configuration is an ordinary serde type with `#[serde(default, deny_unknown_fields)]`. All
//! errors are reported at once, each with its line, variable or flag and with a hint.
//!
//! That rules out `figment` 0.10, which stops at the first invalid value and does not know YAML
//! line numbers.

mod address;
pub mod host_port;
mod key_path;
mod missing_values;
mod outline;
mod read;
mod relative_paths;
mod sources;
mod text;
mod tree;
mod units;
mod validation;
pub mod yaml;

pub use address::{BindError, ListenAddress};
pub use sources::{MAX_FILE_BYTES, Sources};
pub use text::{decode_text, decode_text_lossily, entries, from_home, read_bounded, read_text};
pub use units::{ByteSize, HumanDuration, byte_size, human_duration};
pub use validation::{Origin, ValidationError, ValidationErrors};
