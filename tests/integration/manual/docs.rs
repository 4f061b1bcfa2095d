//! The documentation agrees with the code.

use std::path::{Path, PathBuf};
use untorn_api::metrics;
use untorn_control::config::keys;
use untorn_core::problem::Kind;

/// Compares the text between `<!-- name -->` and `<!-- end -->` with what the code generates. With
/// `UNTORN_BLESS` set, overwrites it instead.
fn assert_up_to_date(file: &str, name: &str, generated: &str) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(file);
    let text = std::fs::read_to_string(&path).unwrap();
    let begin = format!("<!-- {name} -->\n");
    let start = text.find(&begin).unwrap_or_else(|| panic!("{file} has no {begin}")) + begin.len();
    let end = start
        + text[start..]
            .find("<!-- end -->")
            .unwrap_or_else(|| panic!("{file}: {name} has no end marker"));
    if &text[start..end] == generated {
        return;
    }
    assert!(
        std::env::var_os("UNTORN_BLESS").is_some(),
        "the table {name} in {file} is out of date: regenerate it with UNTORN_BLESS=1 tests/quick \
         docs"
    );
    std::fs::write(&path, format!("{}{generated}{}", &text[..start], &text[end..])).unwrap();
}

#[test]
fn the_tables_of_keys_and_metrics_are_those_of_the_code() {
    assert_up_to_date("docs/reference/configuration.md", "keys", &keys::markdown());
    assert_up_to_date("docs/reference/metrics.md", "metrics", &metrics::markdown());
}

#[test]
fn the_sample_configuration_is_that_of_the_code() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/untorn.sample.toml");
    if std::env::var_os("UNTORN_BLESS").is_some() {
        std::fs::write(path, keys::sample()).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == keys::sample(),
        "{path} is out of date: regenerate it with UNTORN_BLESS=1 tests/quick docs"
    );
}

#[test]
fn the_runbook_has_every_kind_of_problem() {
    assert_up_to_date("docs/guides/runbook.md", "problems", &Kind::markdown());
}

#[test]
fn the_versions_of_postgresql_are_those_that_ci_runs() {
    let mut table = "| Sources | Replica | What is tested |\n|---|---|---|\n".to_owned();
    for line in include_str!("../postgresql-versions").lines().filter(|line| !line.starts_with('#'))
    {
        let [source, replica, tests] = Vec::from_iter(line.split(' '))[..] else {
            panic!("{line}")
        };
        let tests = if tests == "all" { "all tests" } else { "the main path" };
        table += &format!("| {source} | {replica} | {tests} |\n");
    }
    assert_up_to_date("docs/getting-started/install.md", "versions", &table);
}

/// Every step of a record's path names a function that exists in the given file, and every rule
/// that code and scripts cite is listed.
#[test]
fn the_page_on_architecture_follows_the_code() {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let page = std::fs::read_to_string(root.join("docs/internals/architecture.md")).unwrap();
    let rows = page
        .lines()
        .filter_map(|line| line.strip_prefix("| "))
        .map(|row| row.split(" | ").collect::<Vec<_>>());
    let steps: Vec<_> = rows.filter(|row| row.len() == 3 && row[1].ends_with(".rs`")).collect();
    assert!(steps.len() > 15, "{steps:?}");
    for step in steps {
        let file = step[1].trim_matches('`');
        let function = step[2].trim_matches([' ', '|', '`']);
        let function = function.rsplit("::").next().unwrap();
        let code = std::fs::read_to_string(root.join("src").join(file))
            .unwrap_or_else(|error| panic!("{file}: {error}"));
        let exists =
            ["(", "<"].iter().any(|begins| code.contains(&format!("fn {function}{begins}")));
        assert!(exists, "{file} has no function {function}");
    }
    let mut dirs = vec![root.join("src"), root.join("tests/scenarios"), root.join("proto")];
    let mut cited = 0;
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap_or_default();
            let citations = text.split(['(', '#']).filter_map(|text| {
                let text = text.trim_start();
                text.strip_prefix("rule")
                    .or(text.strip_prefix("Rule"))?
                    .trim_start_matches('s')
                    .strip_prefix(" \"")
            });
            for citation in citations {
                let names = citation.split([')', ':']).next().unwrap_or_default();
                for name in names
                    .split(['"', ','])
                    .map(str::trim)
                    .filter(|name| !["", "and"].contains(name))
                {
                    assert!(
                        page.contains(&format!("| **{name}** |")),
                        "{}: no rule is called {name}",
                        path.display()
                    );
                    cited += 1;
                }
            }
        }
    }
    assert!(cited > 80, "{cited}");
}

/// Returns the anchor that Git hosts generate for a heading.
fn anchor(heading: &str) -> String {
    let slug = heading.trim().to_lowercase().replace(' ', "-");
    slug.chars()
        .filter(|character| character.is_alphanumeric() || ['-', '_'].contains(character))
        .collect()
}

/// Returns the Markdown files in `directory` and its subdirectories.
fn pages_below(directory: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            pages.extend(pages_below(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }
    pages
}

#[test]
fn the_index_lists_every_page() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let index = std::fs::read_to_string(docs.join("README.md")).unwrap();
    for page in pages_below(&docs) {
        let name = page.strip_prefix(&docs).unwrap().to_str().unwrap();
        assert!(name == "README.md" || index.contains(&format!("]({name})")), "{name} is missing");
    }
}

/// Returns the targets of a page's Markdown links and HTML pictures.
fn links_in(text: &str) -> Vec<&str> {
    let mut links = Vec::new();
    for (start, end) in [("](", ')'), (" src=\"", '"'), (" srcset=\"", '"')] {
        links.extend(text.split(start).skip(1).filter_map(|rest| rest.split(end).next()));
    }
    links
}

/// Links between pages point to existing files and headings.
#[test]
fn links_between_the_pages_lead_somewhere() {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let mut pages = pages_below(&root.join("docs"));
    pages.extend(
        ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "helm/README.md"]
            .map(|page| root.join(page)),
    );
    let mut followed = 0;
    let mut broken = Vec::new();
    for page in &pages {
        let text = std::fs::read_to_string(page).unwrap();
        for link in links_in(&text) {
            if link.contains("://") {
                continue;
            }
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target =
                if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            let target_text = std::fs::read_to_string(&target).unwrap_or_default();
            let headings = target_text
                .lines()
                .filter(|line| line.starts_with('#'))
                .map(|line| anchor(line.trim_start_matches('#')));
            if !target.exists()
                || !heading.is_empty() && !headings.into_iter().any(|known| known == heading)
            {
                broken.push(format!("{}: {link}", page.display()));
            }
            followed += 1;
        }
    }
    assert!(followed > 30, "{followed}");
    assert!(broken.is_empty(), "{broken:#?}");
}

/// Moving a file must not leave its old path in the pages for contributors.
#[test]
fn the_paths_that_contributors_are_given_exist() {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let mut pages = pages_below(&root.join("docs/internals"));
    pages.push(root.join("CONTRIBUTING.md"));
    let path = regex::Regex::new(r"`((?:src|tests)/[\w./-]+)").unwrap();
    let mut found = 0;
    for page in pages {
        for cited in path.captures_iter(&std::fs::read_to_string(&page).unwrap()) {
            assert!(root.join(&cited[1]).exists(), "{}: {}", page.display(), &cited[1]);
            found += 1;
        }
    }
    assert!(found > 100, "{found}");
}

/// A renamed test would otherwise leave the main path or the gate unnoticed.
#[test]
fn every_line_of_the_main_path_and_of_the_gate_selects_a_test() {
    let mut list = std::process::Command::new(std::env::current_exe().unwrap());
    let names = untorn_harness::process::run(list.arg("--list")).unwrap();
    let filters = concat!(include_str!("../main-path"), include_str!("../gate"));
    for filter in filters.lines().filter(|line| !line.starts_with('#')) {
        assert!(names.contains(filter), "no test matches {filter}");
    }
}
