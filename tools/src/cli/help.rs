//! Lists a command's subcommands by task. Clap has only one heading for them.

use std::fmt::Write as _;

use clap::Command;

/// Headings, each with the names of its subcommands.
pub(crate) type Groups = [(&'static str, &'static [&'static str])];

/// # Panics
/// Unless the groups have each subcommand once.
pub(crate) fn grouped(command: Command, groups: &Groups) -> Command {
    let names = Vec::from_iter(groups.iter().flat_map(|(_, names)| names.iter()));
    assert_eq!(names.len(), command.get_subcommands().count(), "a subcommand has no group");
    let width = names.iter().map(|it| it.len()).max().unwrap_or(0);
    let (styles, mut list) = (command.get_styles(), String::new());
    let (header, literal) = (*styles.get_header(), *styles.get_literal());
    for (heading, names) in groups {
        let _ = writeln!(list, " {heading}");
        for name in *names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = about.expect("each name is a subcommand with a description");
            let _ = writeln!(list, "  {literal}{name:<width$}{literal:#}  {about}");
        }
    }
    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n{list}\n\
         {header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}
