//! The text of a [`Scope`], as the log, gRPC messages and the event triggers' notes contain it.
//!
//! ```text
//! #PUBLICATION SINCE COLUMNS/PARTS FILE FILTER
//! #7 t.t.t.t.81 9/16400:e01a2,key:1,trace-numbers:3.2 3:5 rows (a > 0)
//! ```
//!
//! The first release stored only `FILTER`. Parts that this build does not know are ignored.

use crate::coordinator::tables::{Distribution, File, OwnedRow, Scope, Storage, TextForms, Traces};
use crate::pg_text::scalar::{from_hex, hex};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::str::FromStr;

/// The keys of the traces, in the order in which a note lists their values.
const TRACES: [&str; 11] = [
    "options",
    "name",
    "schema",
    "storage",
    "partitions",
    "trigger",
    "namespace",
    "numbers",
    "bases",
    "missing",
    "cleared",
];

/// The fields of a scope that a source's query returns as text.
#[derive(Default)]
pub struct ScopeFields<'a> {
    pub publication: &'a str,
    pub since: &'a str,
    pub columns: &'a str,
    pub file: &'a str,
    pub generated: &'a str,
    pub running: &'a str,
    /// Texts of the form `key:value`.
    pub parts: Vec<&'a str>,
    pub traces: [Option<&'a str>; 11],
}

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

impl ScopeFields<'_> {
    #[must_use]
    pub fn parse(&self) -> Scope {
        let flags = self.since.split('.').filter(|flag| matches!(*flag, "t" | "f"));
        let mut scope = Scope {
            publication: self.publication.parse().ok(),
            operations: flags.map(|flag| flag == "t").collect(),
            membership: numbers(self.since).collect(),
            columns_version: self.columns.parse().ok(),
            file: pair(self.file, ':').map(|(relation, node)| File { relation, node }),
            ..Scope::default()
        };
        let parts = self.parts.iter().filter_map(|part| part.split_once(':'));
        for (key, value) in
            [("generated", self.generated), ("now", self.running)].into_iter().chain(parts)
        {
            read_part(&mut scope, key, value);
        }
        for (key, value) in TRACES.iter().zip(self.traces) {
            if let Some(value) = value {
                read_trace(&mut scope.traces, key, value);
            }
        }
        scope
    }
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
            let name =
                |name: &[&str]| name[0].parse().ok().zip(u16::from_str_radix(name[1], 16).ok());
            forms.names.insert(kind.to_owned(), fields.chunks_exact(2).filter_map(name).collect());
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
                traces.storage = Some(Storage { toast, file, is_counted: value.ends_with('t') });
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
        let parts = parts.split(',').collect();
        let fields =
            ScopeFields { publication, since, columns, file, parts, ..ScopeFields::default() };
        Self { filter: filter.to_owned(), ..fields.parse() }
    }
}

fn dotted(items: impl IntoIterator<Item = impl Display>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(".")
}

fn flag(is_set: bool) -> char {
    if is_set { 't' } else { 'f' }
}

fn type_parts(forms: &TextForms) -> Vec<String> {
    let words = |words: &[u16]| String::from_iter(words.iter().map(|word| format!("{word:04x}")));
    let mut parts = Vec::new();
    for (id, form) in &forms.enums {
        parts.push(format!("{id}:e{}", words(&form.hashes)));
        parts.extend(form.server.map(|server| format!("{id}.{server}:{}", words(&form.writers))));
        if let Some(labels) = &form.labels {
            let labels = labels.iter().map(|label| hex(label.as_bytes()) + ".");
            parts.push(format!("{id}.l:l{}", String::from_iter(labels)));
        }
    }
    for (id, form) in &forms.composites {
        parts.push(format!("{id}:c{}", dotted(&form.attributes)));
        parts.extend(form.highest.map(|highest| format!("{id}.n:{highest}.")));
    }
    for (kind, names) in &forms.names {
        let names = names.iter().map(|(oid, hash)| format!("{oid}.{hash:x}"));
        parts.push(format!("names-{kind}:{}", dotted(names)));
    }
    parts.sort();
    if !forms.names.is_empty() {
        parts.push("names:qualified".to_owned());
    }
    parts.extend(forms.renamed_labels.map(|count| format!("renames:{count}")));
    parts.extend(forms.running.iter().map(|xids| format!("now:{}.{}", xids.start, xids.end)));
    parts
}

fn trace_values(traces: &Traces) -> [Option<String>; 11] {
    let owned_row = |OwnedRow { owner, version }: &OwnedRow| format!("{owner}.{version}");
    let pairs = |all: &BTreeMap<i16, u32>| {
        (!all.is_empty())
            .then(|| dotted(all.iter().map(|(number, value)| format!("{number}-{value}"))))
    };
    let partition =
        |(token, has_rows): (&String, &bool)| token.clone() + if *has_rows { "+" } else { "" };
    [
        traces.options.as_ref().map(owned_row),
        traces.name.as_ref().map(owned_row),
        traces.schema.map(|xmin| xmin.to_string()),
        traces.storage.map(|Storage { toast, file, is_counted }| {
            format!("{toast}.{file}.{}", flag(is_counted))
        }),
        traces.partitions.as_ref().map(|all| dotted(all.iter().map(partition))),
        traces.trigger.clone(),
        traces.namespace.map(|oid| oid.to_string()),
        traces
            .highest_column
            .map(|highest| dotted([highest].iter().chain(&traces.dropped_columns))),
        pairs(&traces.base_types),
        pairs(&traces.missing),
        pairs(&traces.cleared),
    ]
}

impl Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let filter = &self.filter;
        if *self == (Self { filter: filter.clone(), ..Self::default() }) {
            return f.write_str(filter);
        }

        let mut parts = type_parts(&self.text_forms);
        parts.extend(self.key.iter().map(|key| format!("key:{}", dotted(key))));
        if !self.generated.is_empty() {
            parts.push(format!("generated:{}", dotted(&self.generated)));
        }
        if let Some(Distribution { placement, group, shard_groups }) = &self.distribution {
            parts.push(format!(
                "shards:{}",
                dotted([placement, group].into_iter().chain(shard_groups))
            ));
        }
        for (key, value) in TRACES.iter().zip(trace_values(&self.traces)) {
            parts.extend(value.map(|value| format!("trace-{key}:{value}")));
        }
        parts.extend(self.traces.unsent_key.map(|oid| format!("trace-key:{oid}")));
        parts.extend(self.text_forms.old_writers_below.map(|bound| format!("open:{bound}")));

        let publication = dotted(self.publication);
        let flags = self.operations.iter().map(|is_sent| flag(*is_sent).to_string());
        let since = dotted(flags.chain(self.membership.iter().map(u64::to_string)));
        let columns = dotted(self.columns_version);
        let slash = if parts.is_empty() { "" } else { "/" };
        let file = dotted(self.file.map(|File { relation, node }| format!("{relation}:{node}")));
        write!(f, "#{publication} {since} {columns}{slash}{} {file} {filter}", parts.join(","))
    }
}

impl Serialize for Scope {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_string())
    }
}

impl<'de> Deserialize<'de> for Scope {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(String::deserialize(deserializer)?.as_str().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_parts(parts: &str) -> Scope {
        Scope::from(&*format!("#7 t.1 9/{parts} 3:5 "))
    }

    #[test]
    fn the_text_is_written_as_it_was_read() {
        let full = "#7 t.f.t.t.81 9/40.77:00ab00ac,40.l:l61.6220.,40:e01a20003,50.n:2.,50:c1.2.23,\
            names-class:7.ab.8.c,names:qualified,renames:3,now:5.6,key:1.2,generated:4,shards:9.1.1.2,\
            trace-options:10.761,trace-name:10.5,trace-schema:5,trace-storage:0.16478.f,\
            trace-partitions:1-7-0p.2-8-0p+,trace-trigger:3.4,trace-namespace:2200,trace-numbers:5.3,\
            trace-bases:2-23,trace-missing:2-7.5-8,trace-cleared:1-9,trace-key:8,open:12 3:5 rows (a > 'b c')";
        for text in [full, "", "columns 1 3", "#7 t 9 3:5 ", "#7 t 9/key:,trace-partitions: 3:5 "] {
            assert_eq!(Scope::from(text).to_string(), text);
        }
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
