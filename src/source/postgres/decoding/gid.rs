//! Extracts the transaction ID from a gid, which determines which branches belong together.
//!
//! A *gid* is the name in `PREPARE TRANSACTION`. Many coordinators use a different gid on each
//! server, so the part that they share must be found for the branches to become visible together.

use regex::Regex;
use std::borrow::Cow;
use std::sync::LazyLock;

/// `citus_<group of the initiating node>_<its process>_<transaction>_<connection>`. The last number
/// differs for each connection, and the rest identifies the transaction
/// (PREPARED_TRANSACTION_NAME_FORMAT in Citus's remote_transaction.c).
const CITUS: &str = r"^(?<txn>citus_\d+_\d+_\d+)_\d+$";
/// PgDog appends the shard number to the transaction's name.
const PGDOG: &str = r"^(?<txn>__pgdog_2pc_.+)_\d+$";
/// Npgsql, for .NET transactions: a GUID and the connection's backend PID (see its
/// VolatileResourceManager.cs).
const NPGSQL: &str = r"^(?<txn>[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})/\d+$";
/// pgjdbc writes an XA id as `<format>_<global id>_<branch qualifier>`, both in base64, whose
/// alphabet has no underscore (xidToString in its RecoveredXid.java). The branch qualifier may be
/// empty.
const XA: &str = r"^(?<txn>-?\d+_[A-Za-z0-9+/=]+)_[A-Za-z0-9+/=]*$";
/// Like `XA`, but matches only strict base64, because an application's own gids may also have two
/// underscores.
const STRICT_XA: &str = concat!(
    r"^(?<txn>-?\d+_(?:[A-Za-z0-9+/]{4}){2,}(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?)",
    r"_(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$",
);

/// The gid patterns of known coordinators.
static KNOWN: LazyLock<Vec<Regex>> = LazyLock::new(|| {
    [CITUS, PGDOG, NPGSQL, STRICT_XA]
        .iter()
        .filter_map(|pattern| Regex::new(pattern).ok())
        .collect()
});

/// Extracts the transaction ID from a gid. Without a configured pattern, it uses those of the known
/// coordinators.
#[derive(Clone, Debug, Default)]
pub struct GidPattern(Option<Regex>);

/// Why a configured value is not a [`GidPattern`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum GidPatternError {
    #[error("{text:?} is neither \"citus\", \"pgdog\", \"xa\" nor a regular expression: {cause}")]
    InvalidRegex { text: String, cause: regex::Error },
    #[error("{text:?} has no group named `txn`; use a pattern such as '^(?<txn>.+)_[0-9]+$'")]
    MissingGroup { text: String },
}

impl GidPattern {
    /// Parses the configured value: a regular expression with a group named `txn`, or the preset
    /// `citus`, `pgdog` or `xa`. The empty string selects the known coordinators' patterns, with
    /// the entire gid as the fallback.
    ///
    /// # Errors
    /// The text is not a regular expression, or lacks the group. The message suggests a fix.
    pub fn parse(text: &str) -> Result<Self, GidPatternError> {
        let expression = match text {
            "" => return Ok(Self::default()),
            "citus" => CITUS,
            "pgdog" => PGDOG,
            "xa" => XA,
            other => other,
        };
        let regex = Regex::new(expression)
            .map_err(|cause| GidPatternError::InvalidRegex { text: text.to_owned(), cause })?;
        if !regex.capture_names().any(|name| name == Some("txn")) {
            return Err(GidPatternError::MissingGroup { text: text.to_owned() });
        }
        Ok(Self(Some(regex)))
    }

    /// Returns the transaction ID: the group `txn`, or the entire gid if the pattern does not
    /// match.
    #[must_use]
    pub fn transaction<'g>(&self, gid: &'g str) -> Cow<'g, str> {
        self.recognize(gid).unwrap_or(Cow::Borrowed(gid))
    }

    /// Returns the transaction ID, if the pattern matches.
    #[must_use]
    pub fn recognize<'g>(&self, gid: &'g str) -> Option<Cow<'g, str>> {
        let patterns = self.0.as_ref().map_or(&KNOWN[..], std::slice::from_ref);
        // `captures` allocates even if nothing matches.
        let captures =
            patterns.iter().find(|regex| regex.is_match(gid)).and_then(|regex| regex.captures(gid));
        match captures.and_then(|captures| captures.name("txn")) {
            Some(group) => Some(Cow::Borrowed(group.as_str())),
            None => joint_commit_id(gid).map(Cow::Owned),
        }
    }

    /// Whether the gid comes from a known coordinator, which gives no two transactions one ID.
    #[must_use]
    pub fn is_unique(&self, gid: &str) -> bool {
        match &self.0 {
            None => KNOWN.iter().any(|regex| regex.is_match(gid)) || joint_commit_id(gid).is_some(),
            Some(regex) if regex.as_str() == XA => regex.is_match(gid),
            // A user-defined pattern may extract another substring, which need not be unique.
            Some(_) => Self::default().recognize(gid).is_some_and(|id| id == self.transaction(gid)),
        }
    }
}

/// Recognizes a joint commit by another untorn whose replica servers are sources here. Returns its
/// gid, `untorn LOG SERVER COMMIT`, without the server.
fn joint_commit_id(gid: &str) -> Option<String> {
    let (log, rest) = gid.strip_prefix("untorn ")?.split_once(' ')?;
    let (_server, commit) = rest.rsplit_once(' ')?;
    Some(format!("untorn {log} {commit}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn presets_and_patterns_take_the_part_that_the_branches_share() {
        let citus = GidPattern::parse("citus").unwrap();
        assert_eq!(citus.transaction("citus_0_8512_7_21"), "citus_0_8512_7");
        assert_eq!(citus.transaction("mine"), "mine");
        let xa = GidPattern::parse("xa").unwrap();
        assert_eq!(xa.transaction("131077_Z3RyaWQ=_YnF1YWw="), "131077_Z3RyaWQ=");
        let own = GidPattern::parse(r"^(?<txn>.+)@\w+$").unwrap();
        assert_eq!(own.transaction("pay-1@a"), own.transaction("pay-1@b"));
        assert_eq!(GidPattern::parse("").unwrap().transaction("pay-1@a"), "pay-1@a");
    }

    #[test]
    fn gids_of_transaction_managers_are_grouped_by_transaction() {
        let citus = GidPattern::parse("citus").unwrap();
        // The coordinator's backend 87551 runs transaction 10 over two connections, and then its
        // next transaction.
        let of = |gid: &str| citus.transaction(gid).into_owned();
        assert_eq!(of("citus_0_87551_10_15"), of("citus_0_87551_10_16"));
        assert_ne!(of("citus_0_87551_10_15"), of("citus_0_87551_11_17"));
        assert_ne!(
            of("citus_0_87551_10_15"),
            of("citus_2_87551_10_15"),
            "another node initiated it"
        );
        assert_eq!(of("citus_4294967295_4294967295_18446744073709551615_4294967295").len(), 48);

        let xa = GidPattern::parse("xa").unwrap();
        let of = |gid: &str| xa.transaction(gid).into_owned();
        // Global ids and branch qualifiers in the layouts of Narayana (0x20005), Atomikos ("ATOM")
        // and Bitronix ("Btnx").
        for (global, one, two) in [
            (
                "131077_AAAAAAAAAAAAAP//fwAAAaPz0uFlobLDAAAAKjE=",
                "AAAAAAAAAAAAAP//fwAAAaPz0uFlobLDAAAAKjUAAAAA",
                "AAAAAAAAAAAAAP//fwAAAaPz0uFlobLDAAAAKjYAAAAA",
            ),
            (
                "1096044365_MTAuMC4wLjcudG0xNjMyMjk0NzYwMDAwMDAwNDI=",
                "MTAuMC4wLjcudG0x",
                "MTAuMC4wLjcudG0y",
            ),
            (
                "1114926712_bm9kZS0xAAABjT8qG0wAAAAH",
                "bm9kZS0xAAABjT8qG0wAAAAI",
                "bm9kZS0xAAABjT8qG0wAAAAJ",
            ),
            ("-1_Zw==", "", "YQ=="),
        ] {
            assert_eq!(of(&format!("{global}_{one}")), global);
            assert_eq!(of(&format!("{global}_{two}")), global);
        }
        assert_ne!(of("131077_Zw==_YQ=="), of("131078_Zw==_YQ=="), "another manager's format");
        assert_eq!(of("my_own_gid"), "my_own_gid", "a gid in another format is used entirely");
    }

    #[test]
    fn known_coordinators_need_no_pattern() {
        let known = GidPattern::default();
        let of = |gid: &str| known.transaction(gid).into_owned();
        assert_eq!(of("__pgdog_2pc_7f3a_918273_0"), of("__pgdog_2pc_7f3a_918273_1"));
        assert_ne!(of("__pgdog_2pc_7f3a_918273_0"), of("__pgdog_2pc_7f3a_918274_0"));
        assert_eq!(of("citus_0_8512_7_21"), "citus_0_8512_7");
        assert_eq!(
            of("1096044365_MTAuMC4wLjcudG0x_MTAuMC4wLjcudG0y"),
            "1096044365_MTAuMC4wLjcudG0x"
        );
        let guid = "0f8fad5b-d9cb-469f-a165-70867728950e";
        assert_eq!((of(&format!("{guid}/4711")), of(guid)), (guid.into(), guid.into()));
        for own in ["transfer-42", "17_mark_paid", "2026_order_991", "pay_1_2"] {
            assert_eq!(of(own), own);
        }
    }

    #[test]
    fn a_joint_commit_of_another_untorn_is_one_transaction() {
        let of = |gid: &str| GidPattern::default().transaction(gid).into_owned();
        assert_eq!(of("untorn log reports 4.2"), of("untorn log archive 4.2"));
        assert_ne!(of("untorn log reports 4.2"), of("untorn log reports 4.3"));
        assert_ne!(of("untorn log reports 4.2"), of("untorn other reports 4.2"));
        assert_eq!(of("untorn 7"), "untorn 7");
    }

    #[test]
    fn only_the_ids_of_known_coordinators_are_unique() {
        let known = GidPattern::default();
        for gid in ["citus_0_8512_7_21", "__pgdog_2pc_7f3a_0", "1_MTAuMC4wLjcu_", "untorn l s 4.2"]
        {
            assert!(known.is_unique(gid), "{gid}");
        }
        assert!(!known.is_unique("tx-1") && known.recognize("tx-1").is_none());
        assert!(GidPattern::parse("xa").unwrap().is_unique("-1_Zw==_"));
        assert!(GidPattern::parse("citus").unwrap().is_unique("citus_0_8512_7_21"));

        let whole = GidPattern::parse("^(?<txn>.+)$").unwrap();
        assert!(whole.recognize("tx-1").is_some() && !whole.is_unique("tx-1"));
        assert!(!GidPattern::parse("^(?<txn>citus)_").unwrap().is_unique("citus_0_8512_7_21"));
    }

    #[test]
    fn a_pattern_without_the_group_is_refused() {
        assert!(GidPattern::parse("^(.+)$").unwrap_err().to_string().contains("`txn`"));
        assert!(GidPattern::parse("(").unwrap_err().to_string().contains("regular expression"));
    }
}
