//! The released name of `bench bare`.

fn main() {
    ppsw_tests::bench::Command::run_as("bare");
}
