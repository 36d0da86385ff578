"""Follow a script through its trainings, such as stages and folds. The nodes share each as a run of its own.

A training begins when the script steps an optimizer after the earlier ones have fallen idle. `sequence` joins with each
training and ends it, `training` has what belongs to one of them, and `optimizers` says which optimizers are its own.
"""
