//! Tells the operator which columns are withheld, and how to admit them.

use super::rules::TableRules;
use untorn_pg_client::Target;

/// The number of columns that the warning names.
const COLUMNS_LISTED: usize = 10;

/// Returns the warning about a server's withheld columns, if a replicated table has any.
pub fn warning(target: &Target, rules: &TableRules) -> Option<String> {
    let excluded = rules.excluded_columns.as_ref()?;
    let mut columns = excluded.withheld();
    columns.retain(|name| rules.name_of(&name.schema, &name.table).is_some());
    if columns.is_empty() {
        return None;
    }

    let patterns = columns.iter().take(COLUMNS_LISTED).map(|name| name.to_pattern().to_string());
    let mut listed = Vec::from_iter(patterns).join(", ");
    if columns.len() > COLUMNS_LISTED {
        listed += &format!(" and {} more", columns.len() - COLUMNS_LISTED);
    }
    let cause = if excluded.policy().withholds_new {
        "source.withhold_new_columns is set"
    } else {
        "it is not known which names they have had"
    };
    Some(format!(
        "the replica lacks these new columns of {}, because {cause}: {listed}; add each to \
         source.admit_columns or to source.exclude_columns, and restart untorn",
        target.name()
    ))
}
