"""Let a restarted script leave the epochs that its node has been through, instead of replaying them.

- `trained_epochs` decides, and is told of the loop's events.
- `setup` finds what the rest of an epoch has changed in the script's objects, and makes these changes again.
- `view` reads one such object, and `content` the values of a container, a tensor or a random generator.
- `record` stores the changes of each epoch, and `round_record` those of the rounds of a loop over steps.
"""
