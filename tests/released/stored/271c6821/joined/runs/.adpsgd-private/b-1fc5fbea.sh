cd /srv/training/joined || exit
exec env adpsgd-node up --seeds=127.0.0.1:37241 --key-file=runs/.adpsgd-private/run-414e5ca7.key --auto --name=b --listen=127.0.0.1:0 --http=127.0.0.1:0 train.py results
