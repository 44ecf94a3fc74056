//! The reasons why a query is not translated, each with what to do about it.

use crate::read::table::TableError;

/// The reason why the query of a table cannot be turned into one that lists all keys.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum QueryError {
    #[error("its setting {0} has no equivalent")]
    UnknownSetting(String),
    #[error("it has no setting {0}")]
    MissingSetting(&'static str),
    #[error("its setting domain is not a plain list")]
    DomainList,
    #[error("its result_format has more than one %s, or another placeholder")]
    ResultFormat,
    #[error("its values would have to be translated, but a table_source copies them as they are")]
    Values,
    #[error("its query finds a user in every domain, because the file has no setting domain")]
    NoDomain,
    #[error("its query can find a key without testing whether a field is equal to it")]
    UnlistedKeys,
    #[error("its query finds every address of a domain, and {0}")]
    WholeDomain(&'static str),
    #[error("its query finds every address of a domain, and thus hides the tables after it")]
    HidesTables,
    #[error("its query has a form that the importer cannot turn into a list of all keys")]
    TooComplex,
    #[error("its filter compares an attribute of Active Directory with a key that lacks smtp:")]
    UntypedAddress,
    #[error("its search_base depends on the key")]
    BaseWithKey,
    #[error("it follows references to other entries, which a table_source cannot do")]
    References,
    #[error("it logs in with SASL or follows referrals")]
    SaslOrReferrals,
    #[error("its server is given as a URI, which may contain a password")]
    ServerUri,
    #[error(transparent)]
    Toml(#[from] toml::ser::Error),
}

impl QueryError {
    const fn advice(&self) -> &'static str {
        match self {
            Self::UnknownSetting(_) | Self::SaslOrReferrals => {
                "Remove the setting from your copy, and import again. \
                 If you need it, add its effect to the table_source that the importer then writes."
            }
            Self::MissingSetting(_) => "Add the setting, and import again.",
            Self::DomainList => "List the domains themselves there, and import again.",
            Self::Values => {
                "Export its entries to a file, name that as texthash:FILE, and import again. \
                 Make later changes in the imported table."
            }
            Self::NoDomain => {
                "If its keys are addresses, list your domains in that setting. \
                 If they are bare names, write %s for %u. Then import again."
            }
            Self::UnlistedKeys => {
                "If the database lists the keys, compare a field with the key by `=`, outside any subquery, and import again. \
                 If it holds patterns, write them to a file, and name that as pcre:FILE. \
                 Otherwise write a table_source yourself (docs/guides/ldap.md)."
            }
            Self::WholeDomain(_) => {
                "Write a table_source that prints one entry for each address or domain (docs/guides/ldap.md), \
                 and import again with an empty texthash: table in this place. \
                 In virtual_alias_maps, the entry `@a.example @b.example` keeps the local part."
            }
            Self::HidesTables => {
                "A copy cannot do that, because entries for single addresses come first. \
                 If those may win, move this table to the end of the parameter, and import again."
            }
            Self::UntypedAddress => "Write (proxyAddresses=smtp:%s), and import again.",
            Self::BaseWithKey => {
                "If the filter alone finds the right entries, use the part of the base above the placeholder, \
                 with `scope = sub`, and import again."
            }
            Self::References => {
                "If the next hop expands these groups, remove the setting, list the table in relay_recipient_maps instead, and import again. \
                 Otherwise write a table_source whose program prints the members of each group (docs/guides/ldap.md)."
            }
            Self::ServerUri => {
                "Use the settings hosts, user, password and dbname instead, and import again."
            }
            Self::ResultFormat | Self::TooComplex | Self::Toml(_) => {
                "Write a table_source that prints all keys with their values (docs/guides/ldap.md), \
                 and import again with an empty texthash: table in this place."
            }
        }
    }
}

impl From<QueryError> for TableError {
    fn from(error: QueryError) -> Self {
        Self::Query { reason: error.to_string(), advice: error.advice() }
    }
}
