//! Makes all cargo commands compile third-party crates with the same features.
//!
//! Cargo unifies features only among the packages that a command selects. So `cargo test -p CRATE`
//! would compile tokio, tonic and all that imports them once more for each crate. This crate's
//! manifest asks for the features that the whole workspace has anyway, which is known as a
//! *workspace hack*. The architecture test says when the manifest lacks one.
//!
//! The sync cores import this crate only in tests, because they have no runtime.
//!
//! The only code is the module `testing`. It is here because the tests of all layers have the
//! feature `tests`, and no shipped program does.

#[cfg(feature = "tests")]
pub mod testing;
