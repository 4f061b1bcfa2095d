//! Reads the text of a [`Scope`], which the log contained up to untorn 0.4, and which the gRPC
//! messages of pullers contain.
//!
//! ```text
//! #PUBLICATION SINCE COLUMNS/PARTS FILE FILTER
//! #7 t.t.t.t.81 9/16400:e01a2,key:1,trace-numbers:3.2 3:5 rows (a > 0)
//! ```
//!
//! The first release stored only `FILTER`. Parts that this build does not know are ignored.

use crate::coordinator::tables::{Distribution, File, OwnedRow, Scope, Storage, TextForms, Traces};
use crate::pg_text::scalar::from_hex;
use std::str::FromStr;

fn numbers<T: FromStr>(list: &str) -> impl Iterator<Item = T> {
    list.split('.').filter_map(|number| number.parse().ok())
}

fn pair<A: FromStr, B: FromStr>(text: &str, separator: char) -> Option<(A, B)> {
    let (first, second) = text.split_once(separator)?;
    first.parse().ok().zip(second.parse().ok())
}

/// Parses numbers of four hexadecimal digits, which have no separator.
fn words(text: &str) -> Vec<u16> {
    let word = |digits| u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
    text.as_bytes().chunks(4).filter_map(word).collect()
}

fn read_part(scope: &mut Scope, key: &str, value: &str) {
    let forms = &mut scope.text_forms;
    match key.split_once('-').unwrap_or((key, "")) {
        ("key", _) => scope.key = Some(numbers(value).collect()),
        ("generated", _) => scope.generated = numbers(value).collect(),
        ("shards", _) => {
            if let [placement, group, ref groups @ ..] = Vec::from_iter(numbers(value))[..] {
                scope.distribution =
                    Some(Distribution { placement, group, shard_groups: groups.to_vec() });
            }
        }
        ("trace", name) => read_trace(&mut scope.traces, name, value),
        ("renames", _) => forms.renamed_labels = value.parse().ok(),
        ("now", _) => forms.running = pair(value, '.').map(|(oldest, next)| oldest..next),
        ("open", _) => forms.old_writers_below = value.parse().ok(),
        ("names", "") => {}
        ("names", kind) => {
            let fields = Vec::from_iter(value.split('.'));
            let (pairs, _) = fields.as_chunks();
            let name =
                |[oid, hash]: &[&str; 2]| oid.parse().ok().zip(u16::from_str_radix(hash, 16).ok());
            forms.names.insert(kind.to_owned(), pairs.iter().filter_map(name).collect());
        }
        _ => read_type(forms, key, value),
    }
}

fn read_type(forms: &mut TextForms, key: &str, value: &str) {
    let (id, suffix) = key.split_once('.').unwrap_or((key, ""));
    let Ok(id) = id.parse() else { return };
    match (suffix, value.split_at_checked(1).unwrap_or_default()) {
        ("", ("e", hashes)) => forms.enums.entry(id).or_default().hashes = words(hashes),
        ("", ("c", list)) => {
            forms.composites.entry(id).or_default().attributes = numbers(list).collect()
        }
        ("n", _) => forms.composites.entry(id).or_default().highest = numbers(value).next(),
        ("l", (_, names)) => {
            let labels =
                names.split_terminator('.').map(|name| String::from_utf8(from_hex(name)?).ok());
            forms.enums.entry(id).or_default().labels = labels.collect();
        }
        (server, _) => {
            if let Ok(server) = server.parse() {
                let form = forms.enums.entry(id).or_default();
                form.server = Some(server);
                form.writers = words(value);
            }
        }
    }
}

fn read_trace(traces: &mut Traces, key: &str, value: &str) {
    let owned_row = || pair(value, '.').map(|(owner, version)| OwnedRow { owner, version });
    let pairs = || value.split('.').filter_map(|text| pair(text, '-')).collect();
    match key {
        "options" => traces.options = owned_row(),
        "name" => traces.name = owned_row(),
        "schema" => traces.schema = value.parse().ok(),
        "storage" => {
            if let [toast, file] = Vec::from_iter(numbers(value))[..] {
                traces.storage =
                    Some(Storage { toast, file, may_be_rewritten: value.ends_with('t') });
            }
        }
        "partitions" => {
            let partition =
                |text: &str| (text.trim_end_matches('+').to_owned(), text.ends_with('+'));
            traces.partitions = Some(value.split_terminator('.').map(partition).collect());
        }
        "trigger" => traces.trigger = Some(value.to_owned()),
        "namespace" => traces.namespace = value.parse().ok(),
        "numbers" => {
            traces.highest_column = numbers(value).next();
            traces.dropped_columns = numbers(value).skip(1).collect();
        }
        "bases" => traces.base_types = pairs(),
        "missing" => traces.missing = pairs(),
        "cleared" => traces.cleared = pairs(),
        "key" => traces.unsent_key = value.parse().ok(),
        _ => {}
    }
}

impl From<&str> for Scope {
    fn from(text: &str) -> Self {
        let fields = Vec::from_iter(text.strip_prefix('#').unwrap_or_default().splitn(5, ' '));
        let [publication, since, columns, file, filter] = fields[..] else {
            return Self { filter: text.to_owned(), ..Self::default() };
        };
        let (columns, parts) = columns.split_once('/').unwrap_or((columns, ""));
        let flags = since.split('.').filter(|flag| matches!(*flag, "t" | "f"));
        let mut scope = Self {
            publication: publication.parse().ok(),
            operations: flags.map(|flag| flag == "t").collect(),
            membership: numbers(since).collect(),
            filter: filter.to_owned(),
            columns_version: columns.parse().ok(),
            file: pair(file, ':').map(|(relation, node)| File { relation, node }),
            ..Self::default()
        };
        for (key, value) in parts.split(',').filter_map(|part| part.split_once(':')) {
            read_part(&mut scope, key, value);
        }
        scope
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_parts(parts: &str) -> Scope {
        Scope::from(&*format!("#7 t.1 9/{parts} 3:5 "))
    }

    #[test]
    fn rows_lack_what_was_not_sent() {
        let known = Scope::from("#7 t.1 9 3:5 rows a");
        for (newer, lacks, change) in [
            ("#7 t.1 9 3:5 ", true, "more rows"),
            ("#7 t.2 9 3:5 rows a", true, "removed from the publication and added again"),
            ("#8 t.2 9 3:5 rows a", false, "another publication"),
            ("#7 t.1 10 3:5 rows a", false, "a column became NOT NULL"),
            ("#7 t.1 9 3:6 rows a", false, "VACUUM FULL or TRUNCATE"),
            ("#7 t.1 10 3:6 rows a", true, "a column of another type"),
            ("#7 t.1 10 4:7 rows a", false, "another oldest partition"),
        ] {
            assert_eq!(known.lack(&newer.into()).is_some(), lacks, "{change}");
        }
        assert!(Scope::from("rows a").lack(&known).is_none(), "the first release's scope");
    }

    #[test]
    fn types_keys_and_traces_reveal_changes() {
        for (known, newer, lacks, change) in [
            ("4:e01a2", "4:e01a2beef", false, "a new label"),
            ("4:e01a2", "", false, "a dropped column"),
            ("4:e01a2", "4:e01ff", true, "another label"),
            ("5:c2.23", "5:c3.23", true, "an added attribute"),
            ("names-class:7.ab.8.cd", "names-class:7.ab.8.ce", true, "a renamed table"),
            ("names-class:7.ab.8.cd", "names-class:8.cd.9.ef", false, "a dropped and a new table"),
            ("", "names-class:", true, "names that were stored without schemas"),
            ("7:e0001,renames:3", "7:e00010002,renames:4", true, "a new label, perhaps renamed"),
            ("7:e0001,renames:3", "7:e0001,renames:4", false, "a label of another enum"),
            ("key:1.2", "key:2", true, "another key"),
            ("", "key:1,trace-name:1.7", false, "an earlier version has recorded less"),
            ("trace-name:10.700", "trace-name:10.701", true, "renamed and back"),
            ("trace-name:10.700", "trace-name:11.701", false, "a new owner"),
            ("trace-options:10.700", "trace-options:10.701", true, "other options for a while"),
            ("trace-storage:5.7.t", "trace-storage:9.8.t", true, "unlogged"),
            ("trace-storage:5.7.t", "trace-storage:5.8.t", false, "VACUUM FULL"),
            ("trace-storage:0.7.f", "trace-storage:0.8.t", true, "either of them"),
            ("trace-storage:0.7.t", "trace-storage:0.8.f", false, "TRUNCATE"),
            ("trace-storage:0.7.t", "trace-storage:9.7.t", false, "a first large column"),
            ("trace-partitions:1-7", "trace-partitions:1-7+.2-8", false, "an empty partition"),
            ("trace-partitions:1-7", "trace-partitions:1-7.2-8+", true, "a partition with rows"),
            ("trace-partitions:1-7", "trace-partitions:1-9", true, "detached and attached"),
        ] {
            assert_eq!(with_parts(known).lack(&with_parts(newer)).is_some(), lacks, "{change}");
        }
    }

    #[test]
    fn transactions_that_ran_during_a_rename_cause_another_copy_when_they_end() {
        let before = with_parts("7:e0001");
        let renamed = before.succeeded_by(&with_parts("7:e0002,now:7.9"));
        assert_eq!(renamed, with_parts("7:e0002,open:9"));

        let running = with_parts("7:e0002,now:8.12");
        assert!(renamed.lack(&running).is_none() && renamed.succeeded_by(&running) == renamed);
        let ended = with_parts("7:e0002,now:9.12");
        assert!(renamed.lack(&ended).is_some());
        assert_eq!(renamed.succeeded_by(&ended), with_parts("7:e0002"));
        assert_eq!(before.succeeded_by(&with_parts("7:e0002,now:9.9")), with_parts("7:e0002"));
    }
}
