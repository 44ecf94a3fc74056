//! The cases of all verbs, in the order in which they run. Later cases may need the results of
//! earlier ones.

use super::{
    applications, balancer, certificates, credentials, nodes, people, queue, rehearsal,
    stage::Stage, tables, watching,
};

/// Name of a verb, such as `queue-hold`, and a function that calls it at least once with output for
/// people and once with `--json`.
pub(crate) type Case = (&'static str, fn(&mut Stage));

/// All verbs. Add a case here for each new verb of `ppswctl`.
pub(crate) const CASES: &[Case] = &[
    ("completions", completions),
    ("import-postfix", import_postfix),
    ("man", man),
    ("policy-new", rehearsal::policy_new),
    ("policy-check", policy_check),
    ("policy-test", rehearsal::policy_test),
    ("policy-replay", rehearsal::policy_replay),
    ("status", nodes::status),
    ("node-list", nodes::list),
    ("placement-show", nodes::placement_show),
    ("placement-set", nodes::placement_set),
    ("token-create", nodes::token_create),
    ("token-list", nodes::token_list),
    ("token-revoke", nodes::token_revoke),
    ("credentials-create", credentials::create),
    ("credentials-list", credentials::list),
    ("credentials-revoke", credentials::revoke),
    ("ca-rotate", credentials::rotate),
    ("ca-retire", credentials::retire),
    ("route", tables::route),
    ("session", tables::session),
    ("policy-push", tables::policy_push),
    ("tables-push", tables::push),
    ("policy-confirm", tables::policy_confirm),
    ("tables-versions", tables::versions),
    ("tables-diff", tables::diff),
    ("policy-diff", tables::policy_diff),
    ("tables-export", tables::export),
    ("tables-get", tables::get),
    ("tables-rollback", tables::rollback),
    ("tables-status", tables::status),
    ("tables-set", tables::set),
    ("tables-refresh", tables::refresh),
    ("tables-reset", tables::reset),
    ("lists-set", tables::lists_set),
    ("lists-list", tables::lists_list),
    ("lists-reset", tables::lists_reset),
    ("domains-list", tables::domains_list),
    ("domains-show", tables::domains_show),
    ("domains-check", tables::domains_check),
    ("domains-set", tables::domains_set),
    ("domains-reset", tables::domains_reset),
    ("domains-fetch", tables::domains_fetch),
    ("domains-unset", tables::domains_unset),
    ("queue-list", queue::list),
    ("queue-summary", queue::summary),
    ("queue-groups", queue::groups),
    ("traffic", queue::traffic),
    ("queue-show", queue::show),
    ("queue-cat", queue::cat),
    ("queue-hold", queue::hold),
    ("queue-rules", queue::rules),
    ("queue-cancel", queue::cancel),
    ("queue-release", queue::release),
    ("queue-retry", queue::retry),
    ("queue-redirect", queue::redirect),
    ("queue-bounce", queue::bounce),
    ("queue-drop", queue::drop),
    ("suspend", queue::suspend),
    ("resume", queue::resume),
    ("soft-bounce", rehearsal::soft_bounce),
    ("shed-set", queue::shed_set),
    ("shed-list", queue::shed_list),
    ("shed-clear", queue::shed_clear),
    ("log", watching::log),
    ("user-lock", queue::user_lock),
    ("user-list", queue::user_list),
    ("user-unlock", queue::user_unlock),
    ("user-show", people::show),
    ("user-rename", people::rename),
    ("user-remove", people::remove),
    ("user-restore", people::restore),
    ("application-add", applications::add),
    ("application-set", applications::set),
    ("application-rotate", applications::rotate),
    ("application-suppressions", applications::suppressions),
    ("application-list", applications::list),
    ("application-remove", applications::remove),
    ("dkim-add", credentials::dkim_add),
    ("certificates-set", certificates::set),
    ("certificates-order", certificates::order),
    ("backup", credentials::backup),
    ("restore", credentials::restore),
    ("policy-pull", tables::policy_pull),
    ("certificates-list", certificates::list),
    ("certificates-remove", certificates::remove),
    ("dkim-list", credentials::dkim_list),
    ("dns-records", credentials::dns_records),
    ("dns-reports", credentials::dns_reports),
    ("dns-check", credentials::dns_check),
    ("dkim-rotate", credentials::dkim_rotate),
    ("dkim-remove", credentials::dkim_remove),
    ("secrets-rotate", credentials::rotate_secret),
    ("clients-list", watching::clients_list),
    ("clients-forget", watching::clients_forget),
    ("destination-show", watching::destination_show),
    ("destination-forget", watching::destination_forget),
    ("balancer-set", balancer::set),
    ("balancer-show", balancer::show),
    ("balancer-config", balancer::config),
    ("balancer-test", balancer::test),
    ("balancer-unset", balancer::unset),
    ("top", watching::top),
    ("events", watching::events),
    ("trace", watching::trace),
    ("drain", nodes::drain),
    ("undrain", nodes::undrain),
    ("rolling-restart", nodes::rolling_restart),
    ("node-remove", nodes::remove),
];

fn completions(stage: &mut Stage) {
    stage.human(0, &["completions", "bash"], &["_ppswctl", "rolling-restart"]);
    stage.human(2, &["completions", "tcsh"], &["invalid value 'tcsh'", "bash"]);
}

fn man(stage: &mut Stage) {
    let dir = stage.path("man").display().to_string();
    stage.human(0, &["man", &dir], &["pages written"]);
    let pages = stage.json(0, &["man", &dir], &["pages"]);
    // There is a page for the program, each verb, and each group of verbs.
    assert!(pages["pages"].as_array().unwrap().len() > stage.verbs.len(), "{pages}");
    assert!(stage.path("man/ppswctl-queue-hold.1").exists());
    stage.human(2, &["man", "/dev/null/man"], &["/dev/null/man"]);
}

fn import_postfix(stage: &mut Stage) {
    let [dir, out, other] =
        ["", "imported", "imported-again"].map(|name| stage.path(name).display().to_string());
    let main_cf = "compatibility_level = 3.6\nmyhostname = mx.example.org\nmydestination =\n";
    stage.file("main.cf", main_cf);
    stage.human(0, &["import", "postfix", &dir, "--out", &out], &["The policy is complete"]);
    stage.file("main.cf", &format!("{main_cf}body_checks = regexp:/etc/postfix/body\n"));
    stage.failure(2, &["import", "postfix", &dir, "--out", &out], "is not empty");
    let fields = ["complete", "files", "findings"];
    let result = stage.json(1, &["import", "postfix", &dir, "--out", &other], &fields);
    assert_eq!(result["findings"][0]["line"], 4, "{result}");

    let login = "relayhost = [out.example]\nsmtp_sasl_auth_enable = yes\nsmtp_sasl_password_maps = static:a:b\n";
    stage.file("main.cf", &format!("{main_cf}{login}"));
    let out = stage.path("with-login").display().to_string();
    stage.human(
        0,
        &[
            "import",
            "postfix",
            &dir,
            "--out",
            &out,
            "--no-local-mailboxes",
            "--node-files",
            "/etc/ppswd",
        ],
        &["/etc/ppswd/sasl_passwd"],
    );
    let written = stage.path("with-login.node-files/sasl_passwd").metadata().unwrap();
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&written) & 0o777, 0o600);
}

fn policy_check(stage: &mut Stage) {
    let good = stage.config();
    stage.human(0, &["policy", "check", &good], &[": good"]);
    assert_eq!(stage.json(0, &["policy", "check", &good], &[]), serde_json::json!([]));
    let locked = stage.changed_config("locked");
    let hashes = "ada x\nbob LOCKED\ncy $6$cut\ndee {CRYPT}NP\n";
    std::fs::write(format!("{locked}/users/passwd"), hashes).unwrap();
    let expected = [": good", "warning: ", "\"ada\" can never", "\"bob\"", "\"cy\"", "\"dee\""];
    stage.human(0, &["policy", "check", &locked], &expected);
    assert_eq!(stage.json(0, &["policy", "check", &locked], &[]), serde_json::json!([]));
    let wrong = stage.changed_config("wrong");
    std::fs::write(format!("{wrong}/policy.kdl"), "acl \"mx\" { rcpt { acept } }\n").unwrap();
    stage.human(1, &["policy", "check", &wrong], &["policy.kdl:1", "acept", "accept"]);
    let fields = ["file", "line", "column", "error", "help"];
    let errors = stage.json(1, &["policy", "check", &wrong], &fields);
    assert_eq!(errors[0]["line"], 1, "{errors}");
}
