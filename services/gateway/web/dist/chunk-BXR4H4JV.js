import{e as o}from"./chunk-A4PQW4LT.js";var r=()=>["Sys.Console","VM.Audit","VM.Migrate"].every(e=>o("/",e));export{r as a};
