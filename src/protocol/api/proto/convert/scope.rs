//! Writes a [`Scope`] for the field `PublishedTable.scope`, from which `Scope::from` reads it.

use std::collections::BTreeMap;
use std::fmt::Display;
use untorn_core::coordinator::{Distribution, File, OwnedRow, Scope, Storage, TextForms, Traces};
use untorn_core::pg_text::scalar::hex;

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

fn trace_values(traces: &Traces) -> [(&'static str, Option<String>); 12] {
    let owned_row = |OwnedRow { owner, version }: &OwnedRow| format!("{owner}.{version}");
    let pairs = |all: &BTreeMap<i16, u32>| {
        (!all.is_empty())
            .then(|| dotted(all.iter().map(|(number, value)| format!("{number}-{value}"))))
    };
    let partition =
        |(token, has_rows): (&String, &bool)| token.clone() + if *has_rows { "+" } else { "" };
    let storage = |Storage { toast, file, may_be_rewritten }| {
        format!("{toast}.{file}.{}", flag(may_be_rewritten))
    };
    let numbers = |highest| dotted([highest].iter().chain(&traces.dropped_columns));
    [
        ("options", traces.options.as_ref().map(owned_row)),
        ("name", traces.name.as_ref().map(owned_row)),
        ("schema", traces.schema.map(|xmin| xmin.to_string())),
        ("storage", traces.storage.map(storage)),
        ("partitions", traces.partitions.as_ref().map(|all| dotted(all.iter().map(partition)))),
        ("trigger", traces.trigger.clone()),
        ("namespace", traces.namespace.map(|oid| oid.to_string())),
        ("numbers", traces.highest_column.map(numbers)),
        ("bases", pairs(&traces.base_types)),
        ("missing", pairs(&traces.missing)),
        ("cleared", pairs(&traces.cleared)),
        ("key", traces.unsent_key.map(|oid| oid.to_string())),
    ]
}

#[must_use]
pub fn to_text(scope: &Scope) -> String {
    let filter = &scope.filter;
    let has_only_filter = *scope == Scope { filter: filter.clone(), ..Scope::default() };
    // A filter that begins like the long form would be read as that.
    if has_only_filter && !filter.starts_with('#') {
        return filter.clone();
    }

    let mut parts = type_parts(&scope.text_forms);
    parts.extend(scope.key.iter().map(|key| format!("key:{}", dotted(key))));
    if !scope.generated.is_empty() {
        parts.push(format!("generated:{}", dotted(&scope.generated)));
    }
    if let Some(Distribution { placement, group, shard_groups }) = &scope.distribution {
        parts
            .push(format!("shards:{}", dotted([placement, group].into_iter().chain(shard_groups))));
    }
    for (key, value) in trace_values(&scope.traces) {
        parts.extend(value.map(|value| format!("trace-{key}:{value}")));
    }
    parts.extend(scope.text_forms.old_writers_below.map(|bound| format!("open:{bound}")));

    let publication = dotted(scope.publication);
    let flags = scope.operations.iter().map(|is_sent| flag(*is_sent).to_string());
    let since = dotted(flags.chain(scope.membership.iter().map(u64::to_string)));
    let columns = dotted(scope.columns_version);
    let slash = if parts.is_empty() { "" } else { "/" };
    let file = dotted(scope.file.map(|File { relation, node }| format!("{relation}:{node}")));
    format!("#{publication} {since} {columns}{slash}{} {file} {filter}", parts.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_is_written_as_it_was_read() {
        let full = "#7 t.f.t.t.81 9/40.77:00ab00ac,40.l:l61.6220.,40:e01a20003,50.n:2.,50:c1.2.23,\
            names-class:7.ab.8.c,names:qualified,renames:3,now:5.6,key:1.2,generated:4,shards:9.1.1.2,\
            trace-options:10.761,trace-name:10.5,trace-schema:5,trace-storage:0.16478.f,\
            trace-partitions:1-7-0p.2-8-0p+,trace-trigger:3.4,trace-namespace:2200,trace-numbers:5.3,\
            trace-bases:2-23,trace-missing:2-7.5-8,trace-cleared:1-9,trace-key:8,open:12 3:5 rows (a > 'b c')";
        for text in [
            full,
            "",
            "columns 1 3",
            "#7 t 9 3:5 ",
            "#7 t 9/key:,trace-partitions: 3:5 ",
            "#    #7 t 9 3:5 ",
        ] {
            assert_eq!(to_text(&Scope::from(text)), text);
        }
    }
}
