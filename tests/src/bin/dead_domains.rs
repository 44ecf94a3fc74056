//! The released name of `bench dead_domains`.

fn main() {
    ppsw_tests::bench::Command::run_as("dead_domains");
}
