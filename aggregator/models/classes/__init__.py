"""A fleet's classes, which devices propose and operators confirm.

`lists` has the list that is fixed before training, and `growing` that of a pretrained fleet. `naming` stores a job's
list, and changes it.
"""

from bitfleet.aggregator.models.classes.lists import ClassList, Proposal, agreed, own_names
from bitfleet.aggregator.models.classes.naming import (
    adopt,
    adopt_setting,
    change_class,
    combining,
    doubts,
    drop_unused,
    for_models,
    grows,
    ignored,
    joined,
    known,
    name_classes,
    names_of,
    needs_answer,
    open_question,
    proposals,
    same_facts,
    send_class_names,
    settle,
    standing,
)

__all__ = [
    "ClassList",
    "Proposal",
    "adopt",
    "adopt_setting",
    "agreed",
    "change_class",
    "combining",
    "doubts",
    "drop_unused",
    "for_models",
    "grows",
    "ignored",
    "joined",
    "known",
    "name_classes",
    "names_of",
    "needs_answer",
    "open_question",
    "own_names",
    "proposals",
    "same_facts",
    "send_class_names",
    "settle",
    "standing",
]
