//! The ways in which connection parameters can be invalid.

use crate::require_auth::method_names;
use std::path::PathBuf;

/// What is wrong with a connection string, or with the service or environment that completes it.
///
/// Each message is the end of a sentence about the string, and contains no part of a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error("does not begin with postgres://, or with a keyword such as host=")]
    Form,
    /// This quotes nothing, because the word may belong to the password.
    #[error(
        "has a word that is not a supported keyword=value; put a value with spaces in single quotes"
    )]
    NotAPair,
    #[error("has no value for {name}; write an empty value as ''")]
    PairAsValue { name: &'static str },
    #[error("has an unmatched '; write ' and \\ in a value as \\' and \\\\")]
    UnmatchedQuote,
    /// Neither the protocol nor a file name can contain one.
    #[error("has a NUL byte")]
    Nul,
    /// This quotes nothing from the URL, because any part of it may belong to the password.
    #[error(
        "has a misplaced @; write the characters @ / ? : # % of a password as \
         %40 %2F %3F %3A %23 %25, or use password_file"
    )]
    MisplacedAt,
    #[error("has an unmatched [")]
    UnmatchedBracket,
    #[error("has a % without two hexadecimal digits after it")]
    PercentEncoding,
    #[error("has a {name} that is not UTF-8")]
    NotUtf8 { name: &'static str },
    #[error("has a port that is not a number up to 65535")]
    Port,
    #[error("has a hostaddr that is not an IP address")]
    HostAddress,
    #[error("has different numbers of hosts, addresses and ports")]
    ListLengths,
    #[error("has a parameter without a value")]
    MissingValue,
    #[error("has the unsupported parameter {name}")]
    UnsupportedParameter { name: String },
    #[error("has {name}={value}, which is not supported; use one of {}", allowed.join(", "))]
    UnsupportedValue { name: &'static str, value: String, allowed: &'static [&'static str] },
    #[error(
        "has a require_auth that is not a list of {}, or of these with a ! before each",
        method_names()
    )]
    RequireAuth,
    #[error(
        "has sslmode={mode} with sslrootcert=system: anyone can get a certificate from \
         those CAs; use verify-full"
    )]
    WeakModeForSystemCas { mode: String },
    #[error("has sslnegotiation=direct, which requires sslmode=require or stricter")]
    WeakModeForDirectTls,
    #[error("specifies service {service:?}, which has the unsupported parameter {name}")]
    ServiceParameter { service: String, name: String },
    #[error(
        "specifies service {service:?}, which has a syntax error at line {line} of {}",
        file.display()
    )]
    ServiceSyntax { service: String, file: PathBuf, line: usize },
    #[error("specifies service {service:?}, which was not found in {}", files.join(", "))]
    ServiceNotFound { service: String, files: Vec<String> },
}
