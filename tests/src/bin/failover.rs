//! The released name of `bench failover`.

fn main() {
    ppsw_tests::bench::Command::run_as("failover");
}
