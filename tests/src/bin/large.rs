//! The released name of `bench large`.

fn main() {
    ppsw_tests::bench::Command::run_as("large");
}
