"""Send a node's curves to an experiment tracker: TensorBoard, Weights & Biases or MLflow.

Trackers' clients start threads, wait for servers and may hang or fail. So with `--tracker`, the daemon starts a
separate process (`__main__`), and writes the points of the curves to its stdin. Training goes on if the tracker fails.

`tracker` defines the interface and the points, and chooses the implementation by name: `tensorboard`, `wandb` or
`mlflow`. Only the chosen client is imported, so the others need not be installed.
"""
