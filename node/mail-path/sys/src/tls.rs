//! Describes what both ends of a TLS connection agreed on.

use rustls::ConnectionCommon;

/// Returns the protocol version, as one of three fixed names.
pub fn version<Side>(connection: &ConnectionCommon<Side>) -> &'static str {
    match connection.protocol_version() {
        Some(rustls::ProtocolVersion::TLSv1_3) => "TLS1.3",
        Some(rustls::ProtocolVersion::TLSv1_2) => "TLS1.2",
        _ => "TLS",
    }
}

/// Returns version and cipher suite, for logs and `Received`: `TLS1.3:TLS_AES_256_GCM_SHA384`.
pub fn description<Side>(connection: &ConnectionCommon<Side>) -> String {
    let version = version(connection);
    let cipher = connection.negotiated_cipher_suite().map(|s| format!("{:?}", s.suite()));
    let cipher = cipher.unwrap_or_default().replacen("TLS13_", "TLS_", 1);
    format!("{version}:{cipher}")
}
