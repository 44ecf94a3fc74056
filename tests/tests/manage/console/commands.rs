//! The queue commands of `ppswctl` while the queue and the cluster change, and on much mail.

use std::thread;

use super::office::Office;

#[test]
fn retry_succeeds_although_messages_leave_while_it_runs() {
    let office = Office::start(1);
    thread::scope(|scope| {
        let load = scope.spawn(|| office.submit(1, "ben", "example.org", 600));
        while !load.is_finished() {
            office.ctl("queue retry --all");
        }
    });
    let (code, said) = office.cluster.ctl(&["queue", "retry", "1vN3kq-000001-02"]);
    assert!(code == 1 && said.contains("not in the queue"), "{said}");
}
