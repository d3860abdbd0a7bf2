# Reads the id of the group, unless the command was never started, and then `done`.
trap '' HUP INT QUIT TERM USR1 USR2 ALRM
while read -r line; do [ "$line" = done ] && exit; group=$line; done
[ -n "$group" ] || exit

# Sets id, parent, pgid and sid from a stat file. The name in it can contain `) ` and line breaks.
read_stat() {
    stat=
    while read -r line; do stat="$stat$line"; done <"$1"
    set -- "${stat%% *}" ${stat##*) }
    id=$1 parent=$3 pgid=$4 sid=$5
}
is_found() { case "$found " in *" $1 "*) ;; *) false ;; esac; }

# Finds the processes of this session whose parent or group leader has been found. They are
# suspended until the search is complete: a killed parent would leave orphans that cannot be found.
found=" $group"
read_stat /proc/self/stat
session=$sid
# The ids differ if there is no /proc, or if it belongs to another PID namespace.
[ "$id" = $$ ] && for pass in 1 2 3 4 5 6 7 8 9 10; do
    before=$found
    for file in /proc/[0-9]*/stat; do
        read_stat "$file"
        if [ "$sid" = "$session" ] && ! is_found "$id"; then
            { is_found "$parent" || is_found "$pgid"; } && found="$found $id"
        fi
    done
    kill -STOP "-$group" $found
    [ "$pass" != 1 ] && [ "$found" = "$before" ] && break
done
kill -KILL "-$group" $found
