"""The solved classifier: class names, feature sums, the solver, and how its accuracy is measured."""
