//! Makes a source's view, function or policy raise an error, while it would read wrong values.
//!
//! A *suspended* view keeps its columns, privileges and dependents, which then fail too. The error
//! comes from casting a message to `boolean`, because a function of untorn's would take all those
//! along when untorn is removed. A later migration restores the source's definition.

use crate::object::{Facts, Id, Kind, Object};
use crate::tokens::tokens;

const MESSAGE: &str = "untorn has suspended this";

pub(crate) fn is_suspended(object: &Object) -> bool {
    object.definition.contains(MESSAGE)
}

/// Says why an object is suspended, or returns `None` if it is not.
pub(crate) fn describe_suspension(object: &Object) -> Option<String> {
    let (_, rest) = object.definition.split_once(MESSAGE)?;
    let (message, _) = rest.split_once('\'')?;
    let (_, cause) = message.split_once(", because ")?;
    Some(format!("is suspended at the replica, because {cause}"))
}

/// Returns the suspended form of a view, function or policy, or `None` if the object has none.
pub(crate) fn suspended(id: &Id, object: &Object, cause: &str) -> Option<Object> {
    if is_suspended(object) {
        return Some(object.clone());
    }
    let error = |noun| format!("'{MESSAGE} {noun}, because {cause}'::text::boolean");
    let words = tokens(&object.definition);
    match id.kind {
        // It loses its options, because CHECK OPTION does not allow a subquery.
        Kind::View => {
            let query: String = words.skip_while(|word| *word != "AS").skip(1).collect();
            let definition = format!(
                "CREATE OR REPLACE VIEW {} AS SELECT * FROM ({}) AS untorn_suspended WHERE {}",
                id.name,
                query.trim_end_matches(';'),
                error("view")
            );
            let facts = Facts::View { is_security_invoker: false, has_barrier_option: false };
            Some(Object { definition, facts, ..object.clone() })
        }
        Kind::Function => {
            let (head, _) = object.definition.split_once("\n LANGUAGE ")?;
            let definition = format!(
                "{head}\n LANGUAGE \"plpgsql\"\nAS $function$BEGIN \
                 RAISE '{MESSAGE} function, because {cause}'; END$function$\n"
            );
            let facts = Facts::Routine { is_security_definer: false };
            Some(Object { definition, facts, ..object.clone() })
        }
        Kind::Policy if object.mentions("USING") => {
            let head: String = words.take_while(|word| *word != "USING").collect();
            let definition = format!("{head}USING ({})", error("policy"));
            Some(Object { definition, ..object.clone() })
        }
        _ => None,
    }
}
