//! Has no code, but depends on the libraries of all other crates.
//!
//! Cargo compiles a library with the features that the selected crates want. Every crate has this one as a
//! dev-dependency, so `cargo test -p ppsw-deliver` reuses the libraries of `cargo test` instead of compiling
//! them again. `tests/tests/layout` checks that.
