//! The released name of `bench handover`.

fn main() {
    ppsw_tests::bench::Command::run_as("handover");
}
